"""Descriptions of exceptions that are safe to log.

The message of an unexpected exception often quotes a value, as in `KeyError: '<a token>'`, and nothing tells a secret
from other text. So these functions keep the exception's type and its place in the source, and omit its message.

`traceback` is imported on first use, because it is slow to import and `rostra lock` rarely needs it.
"""

import os

#: The number of causes and group members that one traceback shows.
EXCEPTIONS_MAX = 8


def describe(error: BaseException) -> str:
    """Return the exception's type and the line that raised it, as in `KeyError at kv.py:12`."""
    import traceback

    frames = list(traceback.walk_tb(error.__traceback__))
    if not frames:
        return _title(error)
    frame, line = frames[-1]
    return f"{_title(error)} at {os.path.basename(frame.f_code.co_filename)}:{line}"


def format_traceback(error: BaseException) -> str:
    """Return the traceback of the exception, followed by those of its causes."""
    import traceback

    errors = [error]
    for each in errors:  # the list grows
        errors += [cause for cause in _causes(each) if cause not in errors]
        del errors[EXCEPTIONS_MAX:]
    return "\nCaused by:\n".join(
        f"Traceback (most recent call last):\n{''.join(traceback.format_tb(each.__traceback__))}{_title(each)}"
        for each in errors
    )


def _causes(error: BaseException) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return list(error.exceptions[:EXCEPTIONS_MAX])
    cause = error.__cause__ if error.__suppress_context__ else error.__context__
    return [] if cause is None else [cause]


def _title(error: BaseException) -> str:
    name = type(error).__name__
    # Subclasses from libraries, such as `ssl.SSLError`, give `errno` other meanings.
    if isinstance(error, OSError) and type(error).__module__ == "builtins" and isinstance(error.errno, int):
        return f"{name} ({os.strerror(error.errno)})"
    return name
