"""Sends the requests of `http_beside_consul/*.txt` to a real Consul and to an agent, and compares the responses."""

import itertools
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.consul.comparison import UUID, Both, as_in_1_8
from tests.support.processes import NotYet, eventually
from tests.support.real_consul import Asked

STORIES = Path(__file__).parents[2] / "e2e/compatibility/http_beside_consul"
FILES = sorted(STORIES.glob("*.txt"))

#: Headers that one side has and the other has not, with the row that says why.
HEADERS = {
    "vary": "gzip compression",
    "x-consul-effective-consistency": "`X-Consul-Effective-Consistency`",
    "x-consul-index": "`X-Consul-Index`, `X-Consul-KnownLeader`, `X-Consul-LastContact`",
    "x-consul-knownleader": "`X-Consul-Index`, `X-Consul-KnownLeader`, `X-Consul-LastContact`",
    "x-consul-lastcontact": "`X-Consul-Index`, `X-Consul-KnownLeader`, `X-Consul-LastContact`",
    "x-cache": "`X-Cache`, `Age`",
    "age": "`X-Cache`, `Age`",
}


@dataclass
class Scripted:
    """One request of a file."""

    method: str
    path: str
    body: str | None
    headers: dict[str, str] = field(default_factory=dict)
    keep: dict[str, str] = field(default_factory=dict)
    differs: set[str] = field(default_factory=set)
    why: str = ""
    awaited: int = 0

    def __str__(self) -> str:
        return f"{self.method} {self.path} {(self.body or '')[:200]}".strip()


def requests(text: str) -> Iterator[Scripted]:
    """The requests that a file describes."""
    lines = [line for line in text.splitlines() if line and not line.startswith("#")]
    while lines:
        method, path, *body = lines.pop(0).split(None, 2)
        more: dict[str, Any] = {"headers": {}, "keep": {}}
        while lines and lines[0].startswith(" "):
            name, _, value = lines.pop(0).strip().partition(": ")
            match name.split():
                case ["keep", kept]:
                    more["keep"][kept] = "ID"
                case ["keep", kept, "from", source]:
                    more["keep"][kept] = source
                case ["await", status]:
                    more["awaited"] = int(status)
                case ["differs", "in", *aspects]:
                    more |= {"differs": {a.strip(",") for a in aspects}, "why": value}
                case _:
                    more["headers"][name] = value
        sent = re.sub(r"<(.)\*(\d+)>", lambda m: m[1] * int(m[2]), body[0]) if body else None
        for each, at in itertools.product(_alternatives(method), _alternatives(path)):
            yield Scripted(each, at, sent, **more)


def _alternatives(text: str) -> list[str]:
    """`a{b,c}` is ab and ac."""
    parts = re.split(r"\{([^{}]*)\}", text)
    choices = [part.split(",") if i % 2 else [part] for i, part in enumerate(parts)]
    return ["".join(chosen) for chosen in itertools.product(*choices)]


#: What each side chooses by itself.
_CHOSEN = {
    "ActiveRootID", "CertPEM", "ContentHash", "Hash", "LTime", "PrivateKeyPEM", "RootCert", "SerialNumber",
    "SigningKeyID", "CustomizationHash",
}  # fmt: skip
_CHOSEN_TEXTS = {
    UUID: "UUID",
    re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-]\d\d:\d\d)"): "TIME",
    re.compile(r"-----BEGIN.*-----", re.DOTALL): "PEM",
    re.compile(r"\b([0-9a-f]{2}:){19}[0-9a-f]{2}\b"): "FINGERPRINT",
    re.compile(r"\b127\.(6[4-9]|[7-9]\d|1\d\d)\.\d+\.\d+\b"): "HOST",  # see `new_host`
}
#: Several reasons at once are a list of Consul's: the first is compared.
_SEVERAL = re.compile(r"^\d+ errors? occurred:\s*\* (.*?)(\n.*)?$", re.DOTALL)
#: How a parser says what is wrong is compared up to here.
_PARSED = re.compile(
    r"(decode failed|decoding failed|parse body|decode request body|evaluator: \d+:|parsing|Bad node ID).*", re.DOTALL
)
_FRAMING = ("connection", "content-length", "date", "transfer-encoding")
#: Later versions of Consul have these.
_NEWER = ("x-consul-results-filtered-by-acls", "x-consul-default-acl-policy", "x-consul-query-backend")


@dataclass
class Answer:
    """One side's response, without the values that each side generates itself."""

    status: int
    headers: dict[str, str]
    body: Any


def plain(value: Any, name: str = "") -> Any:
    if isinstance(value, dict):
        shown = {key: plain(v, key) for key, v in as_in_1_8(value).items()}
        if "ModifyIndex" in value and value.get("Node") != "o":  # how often a node of its own is written, each decides
            shown["ModifyIndex"] = "as created" if value["ModifyIndex"] == value["CreateIndex"] else "later"
        if "Coord" in value and value.get("Node") == "o":  # each agent replaces it with a measured one, at any time
            shown["Coord"] = shape(value["Coord"])
        return shown
    if isinstance(value, list):
        rows = [plain(v) for v in value]
        has_no_order = rows and (name in ("Checks", "Roots") or isinstance(rows[0], str))
        return sorted(rows, key=repr) if has_no_order else rows
    if value and name in _CHOSEN:
        return name
    if name in ("CreateIndex", "ModifyIndex"):
        return bool(value)
    if isinstance(value, str):
        for pattern, told in _CHOSEN_TEXTS.items():
            value = pattern.sub(told, value)
    return value


def shape(value: Any) -> Any:
    """The names and types in a JSON value; those of a list's rows only once."""
    if isinstance(value, dict):
        return {name: shape(v) for name, v in value.items()}
    if isinstance(value, list):
        return [found for found, _ in itertools.groupby(sorted((shape(v) for v in value), key=repr))]
    return "number" if type(value) in (int, float) else type(value).__name__


def differences(ours: Answer, theirs: Answer) -> dict[str, str]:
    """By aspect, what differs."""
    found = {}
    if ours.status != theirs.status:
        found["status"] = f"{ours.status}, theirs {theirs.status}"
    names = {name for name in {**ours.headers, **theirs.headers} if ours.headers.get(name) != theirs.headers.get(name)}
    if ours.status >= 400 and not theirs.body:
        names.discard("content-type")  # of a text that Consul does not give
    if names := {name for name in names if name not in HEADERS or {name} <= {*ours.headers} & {*theirs.headers}}:
        found["headers"] = ", ".join(f"{n}: {ours.headers.get(n)}, theirs {theirs.headers.get(n)}" for n in names)
    if not _says_the_same(ours, theirs):
        if shape(ours.body) != shape(theirs.body):
            found["shape"] = "see values"
        found["values"] = "; ".join(itertools.islice(_apart(ours.body, theirs.body), 4))
    return found


def _says_the_same(ours: Answer, theirs: Answer) -> bool:
    """Equal; of refusals, ours begins with Consul's reason."""
    if ours.status < 400 or not isinstance(ours.body, str) or not isinstance(theirs.body, str):
        return bool(ours.body == theirs.body)
    if ours.body == theirs.body:
        return True
    said = ours.body
    reason = _SEVERAL.sub(r"\1", theirs.body)
    if reason.startswith("detected circular"):  # Consul begins a circle at any of its services, and ours names each
        return reason in said.splitlines()
    return said.startswith(reason) or _PARSED.sub(r"\1", said) == _PARSED.sub(r"\1", reason)


def _apart(ours: Any, theirs: Any, at: str = "") -> Iterator[str]:
    if isinstance(ours, dict) and isinstance(theirs, dict):
        for name in {**ours, **theirs}:
            yield from _apart(ours.get(name, "(none)"), theirs.get(name, "(none)"), f"{at}.{name}")
    elif isinstance(ours, list) and isinstance(theirs, list) and len(ours) == len(theirs):
        for i, (one, other) in enumerate(zip(ours, theirs)):
            yield from _apart(one, other, f"{at}[{i}]")
    elif ours != theirs:
        yield f"{at} {str(ours)[:200]!r}, theirs {str(theirs)[:200]!r}"


class Beside:
    """Both agents, and what was found so far."""

    def __init__(self, ours: Asked, theirs: Asked) -> None:
        self._asked = {"ours": ours, "theirs": theirs}
        self._both = Both(ours, theirs)
        self.played: list[tuple[str, set[str]]] = []  # the path of each request, and the aspects that differ
        self.headers: set[str] = set()  # those of HEADERS that did differ

    def play(self, scripted: Scripted) -> str:
        """Ask both; what is not as the file says, or "". What comes a little later on one side is awaited."""
        if scripted.awaited:
            eventually(str(scripted), lambda: {one.status for one in self._answers(scripted)} == {scripted.awaited})
        ours, theirs = self._answers(scripted)
        if scripted.method == "GET" and {*differences(ours, theirs)} != scripted.differs:
            with suppress(NotYet):  # the first answers say what is wrong
                # A check may not have run yet. With `limit=1`, each side picks one of a query's two instances.
                ours, theirs = eventually(str(scripted), lambda: self._answers_as_said(scripted), within_s=4)
        found = differences(ours, theirs)
        self.played.append((scripted.path, {*found}))
        self.headers |= HEADERS.keys() & (ours.headers.keys() ^ theirs.headers.keys())
        wrong = [f"{aspect}: {text}" for aspect, text in found.items() if aspect not in scripted.differs]
        wrong += [f"{aspect}: does not differ any more" for aspect in scripted.differs - found.keys()]
        return f"{scripted}\n    " + "\n    ".join(wrong) if wrong else ""

    def _answers_as_said(self, scripted: Scripted) -> tuple[Answer, Answer]:
        answers = self._answers(scripted)
        assert {*differences(*answers)} == scripted.differs
        return answers

    def _answers(self, scripted: Scripted) -> tuple[Answer, Answer]:
        return self._answer("ours", scripted), self._answer("theirs", scripted)

    def _answer(self, side: str, scripted: Scripted) -> Answer:
        body: Any = scripted.body
        if body is not None and "$" not in body:
            body = body.encode()
        status, got = self._both.ask(side, scripted.method, scripted.path, body, **scripted.headers)
        headers = {name.lower(): value for name, value in self._asked[side].headers.items()}
        for name, source in scripted.keep.items():
            row = got[0] if isinstance(got, list) and got else got
            kept = headers.get(source.lower()) or (row.get(source) if isinstance(row, dict) else None)
            assert kept is not None, f"no {source} of {side} in {scripted}: {status} {got!r}"
            self._both.keep(side, name, str(kept))
        if isinstance(got, dict) and "Failovers" in got and got["Nodes"]:  # both shuffle what a query finds
            got["Nodes"].sort(key=lambda one: one["Service"]["ID"])
        return Answer(status, _told(headers, has_text=got != ""), plain(got))


def _told(headers: dict[str, str], *, has_text: bool) -> dict[str, str]:
    """Without framing, what this project adds, and numbers that each side counts for itself."""
    told = {n: v for n, v in headers.items() if n not in (*_FRAMING, *_NEWER) and not n.startswith("x-rostra-")}
    if told.get("x-consul-knownleader") == "false":
        del told["x-consul-knownleader"]
    if not has_text:
        told.pop("content-type", None)
    counted = ("x-consul-index", "x-consul-lastcontact", "x-consul-contenthash", "age")
    return {n: "counted" if n in counted else v for n, v in told.items()}
