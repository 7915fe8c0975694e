"""Maps sent over the network may gain keys: each reader ignores the keys that it does not know."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from rostra.agent.cluster.membership import join
from rostra.server.members.bootstrap_file import parse_membership, parse_server
from rostra.server.rpc.arguments import about_node
from rostra.wire.caller import read_caller

SERVER = {"node_id": "id", "name": "s1", "address": "10.0.0.1", "rpc_port": 8300, "key_hash": "ab", "datacenter": "dc1"}
MEMBER = {"id": "id", "name": "s1", "address": "10.0.0.1", "port": 8300, "key_hash": "ab"}
AGENT = {"node_id": "id", "name": "n1", "role": "client", "datacenter": "dc1", "version": "1", "key_hash": "ab"}
READERS: dict[str, tuple[Callable[[Any], Any], dict[str, Any]]] = {
    "the hello of an agent": (partial(about_node, own_datacenter="dc1", seen_address="10.0.0.1"), AGENT),
    "the caller of a request": (read_caller, {"token": "secret", "trace": "00-1-2-01"}),
    "the greeting of a server": (parse_server, SERVER),
    "a list of servers": (parse_membership, {"cluster_id": "c", "datacenter": "dc1", "members": [MEMBER]}),
    "an agent's answer to those who join": (join._parse_info, AGENT),
    "a server in that answer": (join._parse_server, {"host": "10.0.0.1", "port": 8300, "name": "s1"}),
}


def grown(value: Any) -> Any:
    """The same as a newer version might send it."""
    if isinstance(value, dict):
        return {**{key: grown(inner) for key, inner in value.items()}, "novelty": {"since": 9}}
    return [grown(inner) for inner in value] if isinstance(value, list) else value


@pytest.mark.parametrize("what", READERS)
def test_unknown_map_keys_from_a_newer_peer_are_ignored(what: str) -> None:
    read, known = READERS[what]
    assert read(grown(known)) == read(known)
