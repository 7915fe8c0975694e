"""Make text safe to print: no character of it can control a terminal, forge a line or reorder what is displayed.

Used by the CLI's output layer and by the programs' error messages. Backslashes are left alone, so escaping twice gives
the same result as escaping once.
"""

import re

#: DEL and C1 controls, bidirectional marks, overrides and isolates, line and paragraph separators, surrogates, the byte
#: order mark, and the two code points that XML forbids. JSON encoders escape none of these.
_BEYOND_C0 = r"\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff\ufeff\ufffe\uffff"
_SHORT = {"\n": r"\n", "\r": r"\r", "\t": r"\t"}


def escape(text: str) -> str:
    r"""Return `text` as one line, with control characters written as `\n`, `\x1b` or `\u202e`.

    A byte that is not UTF-8, decoded with `surrogateescape`, is written as `\xff`.
    """
    return text if text.isprintable() else re.sub(rf"[\x00-\x1f{_BEYOND_C0}]", _escaped, text)


def escape_block(text: str) -> str:
    """Like `escape`, but keep tabs and line breaks. CR LF becomes LF."""
    return re.sub(rf"[\x00-\x08\x0b-\x1f{_BEYOND_C0}]", _escaped, text.replace("\r\n", "\n"))


def escape_json(document: str) -> str:
    """Escape the unsafe characters that JSON encoders leave unescaped. The JSON text still decodes to the same
    value.
    """
    return re.sub(f"[{_BEYOND_C0}]", lambda found: f"\\u{ord(found[0]):04x}", document)


def _escaped(found: re.Match[str]) -> str:
    code = ord(found[0])
    if code < 0x100 or 0xDC80 <= code <= 0xDCFF:
        return _SHORT.get(found[0], f"\\x{code & 0xFF:02x}")
    return f"\\u{code:04x}"
