"""Arguments that carry data, in Consul's three forms: `@FILE`, `-` for stdin, or the data itself."""

import os

from rostra.runtime.parsing import inputs

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


def bytes_argument(argument: str, bytes_max: int) -> bytes:
    """Return the data that an argument gives, as unchanged bytes. Raises InputError."""
    file = _file(argument)
    return os.fsencode(argument) if file is None else inputs.read_bytes(file, bytes_max)


def text_argument(argument: str, chars_max: int = inputs.TEXT_CHARS_MAX) -> str:
    """Return the data that an argument gives, as text. Raises InputError."""
    file = _file(argument)
    return inputs.decode_text(os.fsencode(argument)) if file is None else inputs.read_text(file, chars_max)


def json_argument(argument: str, chars_max: int = inputs.TEXT_CHARS_MAX) -> Any:
    """Parse the data that an argument gives as JSON. Raises InputError."""
    return inputs.parse_json(text_argument(argument, chars_max), _file(argument) or "")


def _file(argument: str) -> str | None:
    if argument == inputs.STDIN:
        return argument
    return argument[1:] if argument.startswith("@") else None
