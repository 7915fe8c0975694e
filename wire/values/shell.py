"""The commands that messages suggest. An operator pastes them into a shell, so no name may be read as shell syntax."""

import shlex


def shell_words(*words: object) -> str:
    """Return the text that a shell reads as exactly these arguments. Every value in a suggested command needs this.

    >>> f"rostra maint -enable -service={shell_words('p$(id)')}"
    "rostra maint -enable -service='p$(id)'"
    """
    return shlex.join(map(str, words))
