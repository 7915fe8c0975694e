"""Sends the same requests to an in-process HTTP API and to a real Consul, and compares the responses."""

import asyncio
import re
from collections.abc import Callable
from typing import Any

import pytest

from tests.support.real_consul import Asked

REGISTER = "/v1/catalog/register"
DEREGISTER = "/v1/catalog/deregister"
CREATE = "/v1/session/create"
INTENTIONS = "/v1/connect/intentions"
UUID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}|(?<=current modify index )[0-9]+")
#: Ours name the field by its path, theirs Go's types.
UNDECODED = re.compile(r"(decode|parse body)(?!.*unknown field)")
Ask = Callable[..., tuple[int, Any]]


def as_in_1_8(value: dict[str, Any]) -> dict[str, Any]:
    """Return an object of a response without the fields that later versions of Consul added."""
    newer = {"ExposedPort"} if "CheckID" in value else {"LastErrorMessage"}
    if "Weights" in value:  # a service of an agent
        newer = {"Datacenter"}
    elif "StartNode" in value:
        newer = {"Default", "ServiceMeta"}
    elif "vsn_max" in value:  # the tags of a member, which also have Rostra's version
        newer = {"rostra"}
    elif "LeafCertTTL" in value:
        newer = {"RootCertTTL"}
    elif value.get("Type") == "jwt" and "Config" not in value:  # a listed auth method
        newer = {"MaxTokenTTL", "TokenLocality"}
    elif "RootCert" in value:
        newer = {"DaysRemaining"}
    elif "SNI" in value and "ID" in value:  # a target of a discovery chain
        newer = {"ConnectTimeout"}
    return {name: one for name, one in value.items() if name not in newer}


def shown(value: Any) -> Any:
    """Return the value without server-generated fields and without the node that each side runs on."""
    if isinstance(value, dict):
        left_out = {"CreateIndex", "ModifyIndex", "CreatedAt", "UpdatedAt", "Hash", "consul", "LTime", "LockIndex"}
        left_out |= {"Index", "LastContact", "KnownLeader", "ConsistencyLevel"}  # of transactions that only read
        value = {k: shown(v) for k, v in as_in_1_8(value).items() if k not in left_out}
        for name in ("Node", "ServiceID"):  # of which ours keeps one spelling, see compatibility/differences.toml
            if isinstance(value.get(name), str):
                value[name] = value[name].lower()
        return {**value, "NodeChecks": value["NodeChecks"] or []} if "NodeChecks" in value else value
    if isinstance(value, list):
        rows = [shown(v) for v in value if not (isinstance(v, dict) and _is_of_the_server(v))]
        is_by_id = rows and isinstance(rows[0], dict) and {"Behavior", "Template"} & set(rows[0])
        return sorted(rows, key=repr) if is_by_id else rows  # sessions and queries
    return UUID.sub("UUID", value) if isinstance(value, str) else value


def _is_of_the_server(row: dict[str, Any]) -> bool:
    return row.get("Node") in ("o", "s1") or row.get("Name") == "consul"


class Both:
    """Asks both and compares. `$name` in a path, header or body is what `keep` has kept of an earlier answer."""

    shown: Callable[[Any], Any] = staticmethod(shown)

    def __init__(self, ours: Ask, theirs: Ask) -> None:
        self._sides = {"ours": ours, "theirs": theirs}
        self._kept: dict[str, dict[str, str]] = {"ours": {}, "theirs": {}}
        self._changes: list[tuple[str, str, Any]] = []
        self.compares_texts = True  # of refusals

    def __call__(self, method: str, path: str, body: Any = None, *, keep: str = "", **headers: str) -> Any:
        answers = {}
        if method != "GET":
            self._changes.append((method, path, body))
        for side in self._sides:
            status, got = self.ask(side, method, path, body, **headers)
            if keep and status == 200:
                self.keep(side, keep, got["ID"])
            undecoded = isinstance(got, str) and UNDECODED.search(got) is not None
            untold = undecoded or (status >= 400 and not self.compares_texts)
            answers[side] = (status, "refused" if untold else self.shown(got))
        assert answers["ours"] == answers["theirs"], (method, path, body, self._changes[-20:])
        return answers["ours"]

    def side(self, name: str) -> Ask:
        """One of the two: "ours" or "theirs"."""
        return self._sides[name]

    def ask(self, side: str, method: str, path: str, body: Any = None, **headers: str) -> tuple[int, Any]:
        """Return one side's response unchanged."""
        sent = self._filled(side, body) if isinstance(body, str) else body
        filled = {name: self._filled(side, value) for name, value in headers.items()}
        return self._sides[side](method, self._filled(side, path), sent, **filled)

    def keep(self, side: str, name: str, value: str) -> None:
        """From now on `$name` is this `value` for this side."""
        self._kept[side][name] = value

    def _filled(self, side: str, text: str) -> str:
        for name, value in sorted(self._kept[side].items(), reverse=True):  # `$AB` is no `$A`
            text = text.replace("$" + name, value)
        return text


@pytest.fixture
async def both(api: Any, consul: Asked) -> Any:
    """`both(story)` plays a story in a thread; Consul begins it without intentions, sessions, keys or nodes."""

    async def play(story: Callable[..., None], *args: Any) -> None:
        await asyncio.to_thread(_play, Asked(api.host, api.port), consul, story, *args)

    return play


def _play(ours: Asked, theirs: Asked, story: Callable[..., None], *args: Any) -> None:
    try:
        try:
            _empty(theirs)
            story(Both(ours, theirs), *args)
        except AssertionError:
            # Once a minute Consul's leader removes nodes that have a serfHealth and are no members of its.
            _empty(ours)
            _empty(theirs)
            story(Both(ours, theirs), *args)
    finally:
        ours.close()


def _empty(ask: Ask) -> None:
    for row in ask("GET", INTENTIONS)[1]:
        ask("DELETE", f"{INTENTIONS}/{row['ID']}")
    for row in ask("GET", "/v1/catalog/nodes")[1]:
        if row["Node"] not in ("o", "s1"):
            ask("PUT", DEREGISTER, {"Node": row["Node"]})
    ask("DELETE", "/v1/kv/?recurse")
