"""The source address of connections between nodes, behind firewalls. Each test has its own network namespace."""

import asyncio
import contextlib
import os
import shutil
import socket

import pytest

from rostra.runtime.network import event_loop
from rostra.wire.errors import Denied
from rostra.wire.reasons import Reason
from rostra.wire.transport import dialing
from tests.support.isolation import own_network
from tests.support.network import run

BOUND = "127.0.0.2"
ROUTED = "127.0.0.1"
NODE = "127.0.0.3"
REMOTE = "192.0.2.1"
BLOCKS = ("drop", "reject with tcp reset", "reject")


@pytest.fixture(autouse=True)
def network(monkeypatch):
    if not shutil.which("ip") or not shutil.which("nft"):
        pytest.skip("needs `ip` and `nft`")
    monkeypatch.setattr(dialing, "_bind_address", BOUND)
    monkeypatch.setattr(dialing, "_patience_s", {})
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(own_network())
        except OSError as error:
            pytest.skip(str(error))
        run("ip", "link", "set", "lo", "up")
        run("ip", "address", "add", REMOTE, "dev", "lo")
        yield


@pytest.fixture(params=["asyncio", "uvloop"])
def finish(request):
    return lambda work: event_loop.run(asyncio.wait_for(work, 20), use_uvloop=request.param == "uvloop")


def block(source, action):
    rule = f"ip saddr {source} ip daddr {NODE} tcp flags syn {action}"
    run("nft", "-f", "-", stdin=f"table ip test {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}\n")


async def source_to(host, name=""):
    with socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET) as listener:
        transport = await dialing.open_transport(asyncio.Protocol(), name or host, listener.getsockname()[1])
        with contextlib.closing(transport):
            return transport.get_extra_info("sockname")[0]


@pytest.mark.parametrize(
    ("bind", "destination", "source"),
    [
        (BOUND, NODE, BOUND),
        ("0.0.0.0", NODE, ROUTED),
        ("::", "::1", "::1"),
        (BOUND, "::1", "::1"),
        ("::1", NODE, ROUTED),
        (BOUND, REMOTE, REMOTE),
        (REMOTE, NODE, ROUTED),
        ("192.0.2.9", REMOTE, REMOTE),  # the host has lost this address
    ],
)
def test_source_is_the_bind_address_if_it_can_reach_the_destination(finish, bind, destination, source):
    dialing.set_source(bind)
    assert finish(source_to(destination)) == source


def test_node_with_a_host_name_is_reached_from_the_bind_address(finish):
    assert finish(source_to(ROUTED, "localhost")) == BOUND


@pytest.mark.parametrize("action", BLOCKS)
@pytest.mark.parametrize(("blocked", "admitted"), [(BOUND, ROUTED), (ROUTED, BOUND)])
def test_one_admitted_address_is_enough(finish, blocked, admitted, action):
    block(blocked, action)
    assert finish(source_to(NODE)) == admitted


@pytest.mark.parametrize("dropped", [BOUND, ROUTED])
def test_stopped_node_is_refused_although_the_other_address_gets_no_response(finish, dropped):
    block(dropped, "drop")
    with socket.socket() as closed:
        closed.bind((NODE, 0))
        with pytest.raises(ConnectionRefusedError):
            finish(dialing.connect(*closed.getsockname()))


def test_earlier_connection_shortens_the_wait_after_a_refusal(finish, monkeypatch):
    monkeypatch.setattr(dialing, "PATIENCE_S", 3600.0)
    block(BOUND, "drop")
    with socket.create_server((NODE, 0)) as listener:
        address = listener.getsockname()
        finish(dialing.connect(*address)).close()
    with pytest.raises(ConnectionRefusedError):
        finish(dialing.connect(*address))


def test_timeout_does_not_skip_the_routed_address(finish):
    block(BOUND, "drop")
    with socket.create_server((NODE, 0)) as listener, finish(dialing.connect(*listener.getsockname(), 0.0)) as made:
        assert made.getsockname()[0] == ROUTED


def test_timeout_and_cancellation_leave_no_socket(finish):
    async def give_up():
        before = set(os.listdir("/proc/self/fd"))
        with pytest.raises(TimeoutError):
            await dialing.connect(NODE, 1, 0.01)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(dialing.connect(NODE, 1), 2 * dialing.STAGGER_S)
        return set(os.listdir("/proc/self/fd")) - before

    block(f"{{ {BOUND}, {ROUTED} }}", "drop")
    assert finish(give_up()) == set()


@pytest.mark.parametrize(
    ("reason", "expected"), [(Reason.ADDRESS_NOT_ALLOWED, [BOUND, ROUTED]), (Reason.CLONE, [BOUND])]
)
def test_refused_hello_is_repeated_once_and_only_because_of_the_address(finish, reason, expected):
    sources = []

    @dialing.retried_from_routed_address
    async def greet():
        sources.append(await source_to(NODE))
        raise Denied("refused", reason)

    with pytest.raises(Denied):
        finish(greet())
    assert sources == expected
