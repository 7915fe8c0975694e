"""Generated TCP conversations have the same result through every proxy and gateway as on a direct connection."""

from collections.abc import Callable
from typing import NamedTuple

import pytest

from tests.support.mesh.conversations import CLIENT, SERVER, Conversation, Heard, generate, play
from tests.support.mesh.tcp_paths import ENGINES, TcpPaths, connect_to, envoy_of
from tests.support.traffic import needs_envoy

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]

PATHS = [
    *(f"{caller} {destination}" for caller in ENGINES for destination in ENGINES),
    "builtin-unix builtin-unix",
    "envoy-unix envoy-unix",
    "builtin terminating",
    "ingress builtin",
    "builtin gateways builtin",
]
MORE_PATHS = [
    "envoy terminating",
    "ingress envoy",
    "api builtin",
    "api envoy",
    "envoy gateways envoy",
    "builtin envoy-gateway builtin",
    "envoy envoy-gateway envoy",
]


class Case(NamedTuple):
    """The results of one side of a conversation, directly and through the mesh."""

    path: str
    conversation: Conversation
    side: str
    direct: Heard
    proxied: Heard

    @property
    def has_envoy(self) -> bool:
        return any(hop.removesuffix("-unix") not in ("builtin", "gateways") for hop in self.path.split())

    @property
    def only_reset_became_eof(self) -> bool:
        return self.direct.end == "reset" and self.proxied == Heard(self.direct.data, "eof")

    @property
    def only_last_message_is_cut(self) -> bool:
        lost = len(self.direct.data) - len(self.proxied.data)
        is_receiver = self.side != self.conversation.last.sender
        return is_receiver and self.direct.data.startswith(self.proxied.data) and lost <= self.conversation.last.size


#: Every permitted difference, with its reason. docs/reference/tcp.md has the same list for users.
PERMITTED: dict[str, Callable[[Case], bool]] = {
    "Envoy cannot deliver bytes and then reset, so it ends in order": lambda case: (
        case.has_envoy and case.only_reset_became_eof
    ),
    "Envoy stops reading from a closed connection once a write to it fails": lambda case: (
        case.has_envoy
        and case.conversation.reaction == "writes first"
        and case.conversation.ending != "half-close"
        and case.only_last_message_is_cut
    ),
    "Envoy takes a connection for refused if the server resets it before Envoy has seen it established": lambda case: (
        case.has_envoy
        and case.conversation.ending == "reset"
        and all(turn.sender == SERVER for turn in (*case.conversation.turns, case.conversation.last))
        and (case.side, case.proxied.data) == (CLIENT, b"")
    ),
    "a Unix socket has no reset to pass on": lambda case: "unix" in case.path and case.only_reset_became_eof,
}


@pytest.fixture(scope="module", params=["newest", pytest.param("oldest", marks=pytest.mark.long)])
def paths(request, module_processes):
    with TcpPaths(module_processes, envoy_of(request.param)) as found:
        yield found


@pytest.mark.seeds(1, long=[2, 3])
@pytest.mark.parametrize("path", [*PATHS, *(pytest.param(path, marks=pytest.mark.long) for path in MORE_PATHS)])
def test_each_side_receives_what_it_would_directly(paths, path, seed, request):
    request.addfinalizer(paths.clear)
    listener = paths.listener(path, backlog=0)
    way = paths.open(path, [listener.getsockname()])
    for end in way.establish(listener):
        end.close()

    differences = []
    for conversation in generate(seed):
        direct = play(conversation, listener, lambda: connect_to(listener.getsockname()))
        proxied = play(conversation, listener, way.connect)
        for side in (CLIENT, SERVER):
            case = Case(path, conversation, side, direct[side], proxied[side])
            if case.proxied != case.direct and not any(permits(case) for permits in PERMITTED.values()):
                differences.append(case)

    assert not differences, "\n".join(map(str, differences))
