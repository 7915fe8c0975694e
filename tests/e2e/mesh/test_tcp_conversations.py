"""Generated TCP conversations have the same result through every proxy and gateway as on a direct connection.

That also holds whatever a resolver does to choose the instance.
"""

import select
from collections.abc import Callable
from contextlib import ExitStack, suppress
from random import Random
from typing import NamedTuple

import pytest

from tests.support.mesh import resolvers
from tests.support.mesh.conversations import CLIENT, SERVER, Conversation, Heard, generate, play
from tests.support.mesh.tcp_paths import ENGINES, TcpPaths, connect_to, envoy_of
from tests.support.processes import eventually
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
#: The kinds of resolver and their callers.
RESOLVED = [
    pytest.param(kind, caller, marks=() if is_quick else pytest.mark.long)
    for kind in resolvers.KINDS
    for caller in (*ENGINES, "ingress", "api")
    for is_quick in [caller == "envoy" and kind in ("service", "site")]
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

    differences = differences_on(way, path, listener, generate(seed))

    assert not differences, "\n".join(map(str, differences))


@pytest.mark.seeds(1, long=[2])
@pytest.mark.parametrize(("kind", "caller"), RESOLVED)
def test_resolver_changes_no_conversation(paths, kind, caller, seed, request):
    request.addfinalizer(paths.clear)
    resolver = resolvers.generate(seed, kind, caller)._replace(limit=0)
    path = f"{caller} {resolver.destination}"
    listener = paths.listener(path, backlog=0)
    way = resolvers.open_resolved(paths, resolver, listener.getsockname())

    differences = differences_on(way, path, listener, Random(repr(resolver)).sample(generate(seed), 12))

    assert not differences, "\n".join(map(str, (resolver, *differences)))


@pytest.mark.seeds(1, long=[2])
@pytest.mark.parametrize(("kind", "caller"), RESOLVED)
def test_client_over_the_limit_is_closed_and_its_write_never_arrives(paths, kind, caller, seed, request):
    request.addfinalizer(paths.clear)
    resolver = resolvers.generate(seed, kind, caller)
    listener = paths.listener("native")
    way = resolvers.open_resolved(paths, resolver, listener.getsockname())

    with ExitStack() as stack:
        for _ in range(resolver.limit):
            for end in way.establish(listener):
                stack.enter_context(end)
        with suppress(ConnectionError), way.connect() as extra:
            extra.sendall(b"late")
            assert select.select([extra, listener], [], [], 20)[0] == [extra], resolver  # the promised deadline

    for end in way.establish(listener):  # it checks the first byte that the server gets
        end.close()


@pytest.mark.seeds(1, long=[2])
@pytest.mark.parametrize(("kind", "caller"), RESOLVED)
def test_failure_of_one_client_fails_no_other_that_is_connecting(paths, kind, caller, seed, request):
    request.addfinalizer(paths.clear)
    resolver = resolvers.generate(seed, kind, caller)._replace(between="site")  # a gateway would not wait
    listener = paths.listener("native")
    with ExitStack() as stack:
        gate = stack.enter_context(resolvers.Gate(paths.home.host))
        way = resolvers.open_resolved(paths, resolver, listener.getsockname(), gate)
        while not gate.accepted:
            for end in way.establish(listener):
                end.close()
        gate.mode = "hold"
        unlucky, *others = (stack.enter_context(held_client(way, gate)) for _ in range(resolver.limit))

        gate.mode = "refuse"
        gate.held[0].close()
        assert first_byte(unlucky) == b""
        gate.mode = "relay"
        for connection in gate.held[1:]:
            gate.release(connection)
        listener.settimeout(60)
        for _ in others:
            stack.enter_context(listener.accept()[0]).sendall(b"!")

        assert [first_byte(client) for client in others] == [b"!"] * len(others), resolver


def held_client(way, gate):
    """Return a client whose connection waits at the gate. An earlier client may count against the limit at first."""
    before = len(gate.held)

    def attempt():
        with way.connect() as client:
            eventually("it is decided", lambda: gate.held[before:] or select.select([client], [], [], 0)[0], 30, 0.01)
            return gate.held[before:] and client.dup()

    return eventually("the connection is held", attempt, 30, 0.05)


def first_byte(client):
    with suppress(ConnectionError):
        return client.recv(1)
    return b""


def differences_on(way, path, listener, conversations):
    for end in way.establish(listener):
        end.close()
    differences = []
    for conversation in conversations:
        direct = play(conversation, listener, lambda: connect_to(listener.getsockname()), is_direct=True)
        proxied = play(conversation, listener, way.connect)
        for side in (CLIENT, SERVER):
            case = Case(path, conversation, side, direct[side], proxied[side])
            if case.proxied != case.direct and not any(permits(case) for permits in PERMITTED.values()):
                differences.append(case)
    return differences
