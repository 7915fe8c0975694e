"""The exceptions that end a CLI command."""

from collections.abc import Iterator
from contextlib import contextmanager

from rostra.cli.output import joined
from rostra.runtime.parsing.inputs import InputError


class UsageError(Exception):
    """The command line itself is wrong; `str(e)` is one line for the user."""


class Failed(Exception):
    """The command line was valid, but the command failed. `status` is the exit status.

    `message` is printed as one line, unless it comes from `output.joined`.
    """

    def __init__(self, message: str, status: int = 1) -> None:
        super().__init__(message)
        self.message = message
        self.status = status


@contextmanager
def failing(doing: str, status: int = 1) -> Iterator[None]:
    """Add a prefix to the message of any failure in the block, and set the failure's exit status.

    The parameter `doing` is the prefix, such as "Error removing peer".
    """
    try:
        yield
    except Failed as e:
        raise Failed(joined([doing, e.message], ": "), status) from e
    except InputError as e:
        raise Failed(f"{doing}: {e}", status) from e


@contextmanager
def failing_on_os_error(what: str = "") -> Iterator[None]:
    """Turn an OSError in the block into the failure `what: reason`. By default, `what` is the error's file name."""
    try:
        yield
    except OSError as e:
        subject = what or e.filename
        raise Failed(f"{subject}: {e.strerror}" if subject else str(e.strerror)) from None


@contextmanager
def failing_on_local_error() -> Iterator[None]:
    """Turn a RostraError or an OSError in the block into a failure. It is for commands that work without an agent."""
    from rostra.wire.errors import RostraError

    try:
        with failing_on_os_error():
            yield
    except RostraError as e:
        raise Failed(e.message) from None


class HelpWanted(Exception):
    """-h, -help or --help was given."""
