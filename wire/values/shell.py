"""The commands that messages suggest. An operator pastes them into a shell, so no name may be read as shell syntax."""

import shlex


def shell_command(fixed: str, *words: object) -> str:
    """Return the command line that begins with the literal text `fixed`, and has each of `words` as one argument.

    >>> shell_command("rostra maint -enable", "-service=p$(id)")
    "rostra maint -enable '-service=p$(id)'"
    """
    return " ".join([fixed, *(shlex.quote(str(word)) for word in words)])
