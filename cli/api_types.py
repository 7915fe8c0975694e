"""Shapes of the API's JSON that several functions of the CLI read. Each lists only the fields that are read."""

from typing import NotRequired, TypedDict


class KvEntry(TypedDict):
    """An entry of /v1/kv. `Value` is in base64."""

    Key: str
    Value: str | None
    Flags: int
    ModifyIndex: int
    Session: NotRequired[str]


class Member(TypedDict):
    """A node of /v1/agent/members."""

    Name: str
    Addr: str
    Port: int
    Status: int
    Tags: dict[str, str] | None
    ProtocolCur: int


class CaBundle(TypedDict):
    """A set of mesh roots, and the nodes that trust exactly these."""

    Roots: list[str]
    Count: int
    Nodes: list[str]


class CaStatus(TypedDict):
    """The response of /v1/connect/ca/status."""

    Provider: str
    Health: str
    Step: str
    Alarms: list[str]
    Warnings: NotRequired[list[str]]
    Roots: list[dict[str, str]]
    Bundles: list[CaBundle]
    Stragglers: list[dict[str, str]]
    More: int
    MakesRoots: bool
    CrossSigned: bool
