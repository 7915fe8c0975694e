"""Types of the API responses that several CLI functions read. Each type lists only the fields that the CLI uses."""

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
    """A set of mesh root certificates, and the nodes that trust exactly that set."""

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
    Sites: NotRequired[list[dict[str, str]]]
    More: int
    MakesRoots: bool
    CrossSigned: bool
