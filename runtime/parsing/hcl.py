"""Parse HCL1 and JSON into plain dicts and lists, with the source position of each key.

`parse_hcl` and `parse_json` return a `Document`, whose `where(container, key)` gives `file:line:column` for error
messages. HCL1 is read as Consul reads it. A block that occurs once is a dict, and a repeated one a list of dicts. A
label adds a level: `service "web" { … }` is {"service": {"web": {…}}}. `${…}` is kept as written.

`parse_entries` is for ACL rules, of which none may be lost: it merges nothing and keeps every repeated key.
"""

import math
import re
from array import array
from bisect import bisect_right
from functools import cached_property
from itertools import chain
from typing import Any

NESTING_MAX = 100
TOO_DEEP = f"nested more than {NESTING_MAX} levels deep"
LONE_SURROGATE = "a string has half of a surrogate pair (\\ud800 to \\udfff), which is not a character"
_NUMBER_CHARS_MAX = 100

# Repeated groups are possessive. Otherwise `re` keeps 200 bytes for each repetition, to be able to backtrack.
_HCL_TOKEN = re.compile(
    r"""(?P<name>[^\W\d][\w.-]*)
      | (?P<number>-?(?:0[xX][0-9a-fA-F]+|\d+(?:\.\d+)?(?:[eE][+-]?\d+)?)(?![\w.]))
      | (?P<string>"(?:[^"\\\n$]++|\\[^\n]|\$(?!\{))*+")
      | (?P<heredoc><<-?[^\W\d]\w*[ \t]*\r?\n)
      | (?P<mark>[{}\[\]=,])""",
    re.VERBOSE,
)
_HCL_SPACE = re.compile(r"(?:[ \t\r\n\ufeff]++|#[^\n]*+|//[^\n]*+|/\*.*?\*/)*+", re.DOTALL)
_IN_STRING = re.compile(r'\\.|\$\{|[}"\n]', re.DOTALL)

_JSON_TOKEN = re.compile(
    r"""(?P<name>true|false|null)\b
      | (?P<number>-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?(?![\w.]))
      | (?P<string>"(?:[^"\\\x00-\x1f]++|\\[^\n])*+")
      | (?P<mark>[{}\[\]:,])""",
    re.VERBOSE | re.ASCII,
)
_JSON_SPACE = re.compile(r"[ \t\r\n\ufeff]*")

_ESCAPE = re.compile(r"\\(u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|x[0-9a-fA-F]{2}|[0-7]{3}|.)", re.DOTALL)
_SURROGATE = re.compile("[\ud800-\udfff]")
_SIMPLE_ESCAPES = {"n": "\n", "t": "\t", "r": "\r", "a": "\a", "b": "\b", "f": "\f", "v": "\v", '"': '"', "\\": "\\"}
_CONSTANTS = {"true": True, "false": False}
_END = "end of file"
#: A run of escapes for bytes above 127. An escaped backslash is matched too, so that it cannot start such a run.
_HIGH_BYTES = re.compile(r"\\\\|(?:\\x[89a-fA-F][0-9a-fA-F]|\\[23][0-7]{2})++")

#: A block as it was written: one {key: value} for each entry, in order.
Entries = tuple[dict[str, Any], ...]


class SyntaxProblem(ValueError):
    """Text that is not HCL or JSON; `str(e)` is `file:line:column: what was expected`."""

    def __init__(self, file: str, line: int, column: int, message: str) -> None:
        super().__init__(f"{file}:{line}:{column}: {message}")
        self.file = file
        self.line = line
        self.column = column
        self.message = message


class Document:
    """A parsed file. `value` is its content as plain dicts and lists, and `where()` returns a key's source position."""

    def __init__(self, file: str, text: str) -> None:
        self.file = file
        self.value: dict[str, Any] = {}
        self.entries: Entries = ()  # `parse_entries` sets this instead of `value`
        self.repeated: list[tuple[dict[str, object], str]] = []  # scalars repeated in one block; the last one wins
        self._text = text
        self._offsets: dict[tuple[int, str | int], int] = {}  # (id of the container, key); `value` keeps them alive

    def where(self, container: object = None, key: str | int = "") -> str:
        """Return `file:line:column` of a key (or index) in a dict (or list) within `value`."""
        offset = self._offsets.get((id(container), key))
        if offset is None:
            return self.file
        line, column = self._line_column(offset)
        return f"{self.file}:{line}:{column}"

    def _line_column(self, offset: int) -> tuple[int, int]:
        line = bisect_right(self._line_starts, offset)
        return line, offset - self._line_starts[line - 1] + 1

    @cached_property
    def _line_starts(self) -> array[int]:
        return array("L", chain([0], (found.end() for found in re.finditer("\n", self._text))))


def parse_hcl(text: str, file: str = "") -> Document:
    """Parse HCL text. Text that starts with `{` is JSON, as in Consul. Raises SyntaxProblem."""
    scanner = (_Json if _is_json(text) else _Hcl)(file, text)
    scanner.document.value = scanner.top_level()
    return scanner.document


def parse_json(text: str, file: str = "") -> Document:
    """Parse a JSON object. Raises SyntaxProblem."""
    scanner = _Json(file, text)
    scanner.document.value = scanner.top_level()
    return scanner.document


def parse_entries(text: str, file: str = "", *, is_stored: bool = False) -> Document:
    """Parse like `parse_hcl`, but set `Document.entries`, in which every block is a tuple of its entries.

    As in Consul's ACL rules, JSON may have trailing commas, and byte escapes in strings are UTF-8.

    Set `is_stored` for text that was accepted and stored earlier. Huge numbers and lone surrogates are then tolerated,
    because an older version may have allowed them.
    """
    scanner = (_JsonEntries if _is_json(text) else _HclEntries)(file, text, is_stored)
    scanner.document.entries = scanner.top_level()
    return scanner.document


def _is_json(text: str) -> bool:
    return text.lstrip(" \t\r\n\ufeff").startswith("{")


def number_problem(word: str) -> str:
    """Return why a number in HCL or JSON cannot be used, or ""."""
    if len(word) > _NUMBER_CHARS_MAX:
        return f"a number has {len(word)} characters; the limit is {_NUMBER_CHARS_MAX}"
    return "" if math.isfinite(_number(word)) else f"the number {_show('number', word)} is too large"


class _Scanner:
    """The tokenizer for HCL and JSON. Tokens are (kind, text, offset); kind "" is the end of the file."""

    token_pattern: re.Pattern[str]
    space_pattern: re.Pattern[str]

    def __init__(self, file: str, text: str, is_stored: bool = False) -> None:
        self.document = Document(file, text)
        self.is_stored = is_stored
        self.text = text
        self.offsets = self.document._offsets
        self.position = 0

    def next(self) -> tuple[str, str, int]:
        space = self.space_pattern.match(self.text, self.position)
        at = space.end() if space else self.position
        found = self.token_pattern.match(self.text, at)
        if found is None:
            self.position = at
            return self.unusual(at)
        self.position = found.end()
        return found.lastgroup or "", found.group(), at

    def unusual(self, at: int) -> tuple[str, str, int]:
        """Handle a position at which no token matches.

        At the end of the file, return the end token. Otherwise raise SyntaxProblem with a specific message.
        """
        rest = self.text[at : at + 2]
        if not rest:
            return "", _END, at
        if rest == "/*":
            raise self.fail(at, "comment not closed: '*/' is missing")
        if rest[0] == '"':
            raise self.fail(at, "string not closed: '\"' is missing at the end of the line")
        raise self.fail(at, f"unexpected character {rest[0]!r}")

    def fail(self, at: int, message: str) -> SyntaxProblem:
        line, column = self.document._line_column(at)
        return SyntaxProblem(self.document.file, line, column, message)

    def put(self, found: dict[str, object], name: str, value: object, at: int) -> None:
        if name in found:
            self.document.repeated.append((found, name))
        self.offsets[id(found), name] = at
        found[name] = value

    def deeper(self, depth: int, at: int) -> int:
        if depth >= NESTING_MAX:
            raise self.fail(at, TOO_DEEP)
        return depth + 1

    def unquote(self, word: str, at: int) -> str:
        body = word[1:-1]
        if "\\" not in body:
            return body

        def character(found: re.Match[str]) -> str:
            code = found.group(1)
            if code in _SIMPLE_ESCAPES:
                return _SIMPLE_ESCAPES[code]
            if code[0] in "uUx" and len(code) > 1 and int(code[1:], 16) <= 0x10FFFF:
                return chr(int(code[1:], 16))
            if len(code) == 3:
                return chr(int(code, 8))
            return self.odd_escape(code, at + 1 + found.start())

        text = _ESCAPE.sub(character, body)
        if _SURROGATE.search(text):
            errors = "replace" if self.is_stored else "strict"
            try:  # JSON writes 😀 as two \u
                text = text.encode("utf-16", "surrogatepass").decode("utf-16", errors)
            except UnicodeDecodeError:
                raise self.fail(at, LONE_SURROGATE) from None
        return text

    def number(self, word: str, at: int) -> int | float:
        if not self.is_stored and (problem := number_problem(word)):
            raise self.fail(at, problem)
        return _number(word)

    def odd_escape(self, code: str, at: int) -> str:
        raise self.fail(at, f"unknown escape '\\{code}' in a string")


class _Json(_Scanner):
    token_pattern = _JSON_TOKEN
    space_pattern = _JSON_SPACE
    allows_trailing_comma = False

    def top_level(self) -> Any:
        kind, word, at = self.next()
        if word != "{":
            raise self.fail(at, f"expected an object that starts with '{{', found {_show(kind, word)}")
        found = self.mapping(depth=1)
        kind, word, at = self.next()
        if kind:
            raise self.fail(at, f"nothing may follow the object, found {_show(kind, word)}")
        return found

    def odd_escape(self, code: str, at: int) -> str:
        return "/" if code == "/" else super().odd_escape(code, at)

    def mapping(self, depth: int) -> dict[str, object]:
        found: dict[str, object] = {}
        kind, word, at = self.next()
        if word == "}" and kind == "mark":
            return found
        while True:
            if kind != "string":
                raise self.fail(at, f'expected a key in "quotes", found {_show(kind, word)}')
            key = self.unquote(word, at)
            colon_kind, colon, colon_at = self.next()
            if colon_kind != "mark" or colon != ":":
                raise self.fail(colon_at, f"expected ':' after the key {key!r}, found {_show(colon_kind, colon)}")
            self.put(found, key, self.value(depth), at)
            kind, word, at = self.next()
            if kind == "mark" and word == "}":
                return found
            if kind != "mark" or word != ",":
                raise self.fail(at, f"expected ',' or '}}' after the value of {key!r}, found {_show(kind, word)}")
            comma_at = at
            kind, word, at = self.next()
            if kind == "mark" and word == "}":
                if self.allows_trailing_comma:
                    return found
                raise self.fail(comma_at, "a comma after the last entry is not JSON")

    def array(self, depth: int) -> list[object]:
        found: list[object] = []
        while True:
            before = self.position
            kind, word, at = self.next()
            if word == "]" and (not found or self.allows_trailing_comma):
                return found
            self.position = before
            self.offsets[id(found), len(found)] = at
            found.append(self.value(depth))
            kind, word, at = self.next()
            if kind == "mark" and word == "]":
                return found
            if kind != "mark" or word != ",":
                raise self.fail(at, f"expected ',' or ']' in the list, found {_show(kind, word)}")

    def value(self, depth: int) -> object:
        kind, word, at = self.next()
        if kind == "string":
            return self.unquote(word, at)
        if kind == "number":
            return self.number(word, at)
        if kind == "name":
            return _CONSTANTS.get(word)
        if word == "{":
            return self.mapping(self.deeper(depth, at))
        if word == "[":
            return self.array(self.deeper(depth, at))
        raise self.fail(at, f"expected a value, found {_show(kind, word)}")


class _Hcl(_Scanner):
    token_pattern = _HCL_TOKEN
    space_pattern = _HCL_SPACE

    def top_level(self) -> Any:
        return self.items(closing="", depth=0)

    def unusual(self, at: int) -> tuple[str, str, int]:
        if self.text.startswith('"', at):
            return "string", self.interpolated(at), at
        if self.text.startswith("<<", at):
            raise self.fail(at, "a heredoc begins with <<NAME or <<-NAME at the end of its line")
        return super().unusual(at)

    def interpolated(self, start: int) -> str:
        """Scan a string token that contains `${…}`, inside which quotes and newlines do not end the string."""
        depth = 0
        for found in _IN_STRING.finditer(self.text, start + 1):
            mark = found[0]
            if mark == "${":
                depth += 1
            elif mark == "}" and depth:
                depth -= 1
            elif mark == '"' and not depth:
                self.position = found.end()
                return self.text[start : self.position]
            elif mark == "\n" and not depth:
                break
        raise self.fail(start, "string not closed: '\"' is missing at the end of the line")

    def items(self, closing: str, depth: int, opened_at: int = 0) -> dict[str, object]:
        """Parse the entries of a block up to its `}`, or of the file up to its end."""
        found: dict[str, object] = {}
        while True:
            kind, word, at = self.next()
            if kind == "mark" and word == ",":
                continue
            if not kind and closing:
                line, _column = self.document._line_column(opened_at)
                raise self.fail(at, f"expected '}}' to close the block opened in line {line}, found {_END}")
            if not kind or (kind == "mark" and word == closing):
                return found
            if kind not in ("name", "string"):
                raise self.fail(at, f"expected a key, found {_show(kind, word)}")
            self.entry(found, kind, word, at, depth)

    def entry(self, found: dict[str, object], kind: str, word: str, at: int, depth: int) -> None:
        keys = [(word if kind == "name" else self.unquote(word, at), at)]
        while (token := self.next())[0] in ("name", "string"):
            kind, word, here = token
            keys.append((word if kind == "name" else self.unquote(word, here), here))
        kind, word, here = token
        name = keys[0][0]
        if kind == "mark" and word == "{":
            value: object = self.items("}", self.deeper(depth + len(keys), here), here)
            for label, label_at in reversed(keys[1:]):
                labelled = {label: value}
                self.offsets[id(labelled), label] = label_at
                value = labelled
        elif kind == "mark" and word == "=":
            if len(keys) > 1:
                raise self.fail(here, f"expected '{{' after the labels of {name!r}, found '='")
            value = self.value(depth, name)
        else:
            raise self.fail(here, f"expected '=' or '{{' after {keys[-1][0]!r}, found {_show(kind, word)}")
        self.put(found, name, value, at)

    def put(self, found: dict[str, object], name: str, value: Any, at: int) -> None:
        """Store an entry. Repeated blocks are collected in a list; of repeated scalars, the last one wins."""
        old = found.get(name)
        if name in found and _is_blocks(old) and _is_blocks(value):
            blocks: list[object] = old if isinstance(old, list) else [old]
            if blocks is not old:
                self.offsets[id(blocks), 0] = self.offsets[id(found), name]
                found[name] = blocks
            for i, block in enumerate([value] if isinstance(value, dict) else value):
                self.offsets[id(blocks), len(blocks)] = at if isinstance(value, dict) else self.offsets[id(value), i]
                blocks.append(block)
        else:
            super().put(found, name, value, at)

    def value(self, depth: int, name: str) -> object:
        start = self.position
        kind, word, at = self.next()
        if kind == "string":
            return self.unquote(word, at)
        if kind == "number":
            return self.number(word, at)
        if kind == "heredoc":
            return self.heredoc(word, at)
        if kind == "name":
            if word in _CONSTANTS:
                return _CONSTANTS[word]
            if "\n" in self.text[start:at]:
                raise self.fail(at, f"expected a value for {name!r}, found {_show(kind, word)}")
            raise self.fail(at, f"the value of {name!r} needs quotes")
        if word == "{":
            return self.items("}", self.deeper(depth, at), at)
        if word == "[":
            return self.list_items(self.deeper(depth, at), name, at)
        raise self.fail(at, f"expected a value for {name!r}, found {_show(kind, word)}")

    def list_items(self, depth: int, name: str, opened_at: int) -> list[object]:
        found: list[object] = []
        while True:
            before = self.position
            kind, word, at = self.next()
            if kind == "mark" and word == "]":
                return found
            if not kind:
                line, _column = self.document._line_column(opened_at)
                raise self.fail(at, f"expected ']' to close the list opened in line {line}, found {_END}")
            self.position = before
            self.offsets[id(found), len(found)] = at
            found.append(self.value(depth, name))
            kind, word, at = self.next()
            if kind == "mark" and word == "]":
                return found
            if kind != "mark" or word != ",":
                raise self.fail(at, f"expected ',' or ']' in the list {name!r}, found {_show(kind, word)}")

    def heredoc(self, word: str, at: int) -> str:
        """Parse a heredoc up to the line with only its marker. `<<-` strips the marker's indentation from each line."""
        indented = word.startswith("<<-")
        marker = word.lstrip("<-").strip()
        end = re.compile(rf"^([ \t]*){re.escape(marker)}[ \t]*\r?$", re.MULTILINE).search(self.text, self.position)
        if end is None:
            raise self.fail(at, f"heredoc not closed: no line holds {marker} alone")
        body = self.text[self.position : end.start()]
        self.position = end.end()
        prefix = end.group(1)
        if indented and prefix and f"\n{body}".count(f"\n{prefix}") == body.count("\n"):
            return f"\n{body}".replace(f"\n{prefix}", "\n")[1:]
        return body


class _KeepsEntries(_Scanner):
    """A parser mixin that keys each entry of a block by its position, so that repeated keys are all kept, unmerged."""

    def put(self, found: dict[Any, object], name: str, value: object, at: int) -> None:
        entry = found[len(found)] = {name: value}
        self.offsets[id(entry), name] = at

    def unquote(self, word: str, at: int) -> str:
        return super().unquote(_HIGH_BYTES.sub(_as_utf8, word), at)


class _JsonEntries(_KeepsEntries, _Json):
    allows_trailing_comma = True

    def mapping(self, depth: int) -> Any:
        return tuple(super().mapping(depth).values())


class _HclEntries(_KeepsEntries, _Hcl):
    def items(self, closing: str, depth: int, opened_at: int = 0) -> Any:
        return tuple(super().items(closing, depth, opened_at).values())


def _as_utf8(escapes: re.Match[str]) -> str:
    """Return the characters that byte escapes encode, or the escapes themselves if they are not UTF-8."""
    codes = escapes[0].split("\\")[1:]
    try:
        return bytes(int(code[1:], 16) if code.startswith("x") else int(code, 8) for code in codes).decode()
    except ValueError:
        return escapes[0]


def _number(word: str) -> int | float:
    digits = word.lstrip("-")
    sign = -1 if word.startswith("-") else 1
    if digits[:2] in ("0x", "0X"):
        return sign * int(digits, 16)
    if any(c in digits for c in ".eE"):
        return sign * float(digits)
    if len(digits) > 1 and digits.startswith("0") and not set(digits) - set("01234567"):
        return sign * int(digits, 8)
    return sign * int(digits)


def _is_blocks(value: object) -> bool:
    return isinstance(value, dict) or (isinstance(value, list) and bool(value) and isinstance(value[0], dict))


def _show(kind: str, word: str) -> str:
    if not kind:
        return word
    word = word if len(word) <= 40 else word[:37] + "..."
    return word if kind == "string" else f"'{word.strip()}'"
