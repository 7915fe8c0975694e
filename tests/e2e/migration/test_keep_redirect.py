"""A flushed firewall does not send a fronted host's clients back to Consul. Listeners stand in for both agents."""

import signal
import socket

import pytest

from rostra.agent.migration.host import has_direct_connections
from rostra.cli.firewall import migrate_redirect as network
from rostra.runtime.migration.front import Port
from tests.support.migration.host import is_redirected
from tests.support.migration.host import namespace as namespace
from tests.support.processes import ROSTRA, Processes, eventually, run, send

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

CONSUL = ("127.0.0.1", 8500)


@pytest.mark.parametrize("address", ["127.0.0.1", "0.0.0.0"])
def test_lost_redirect_returns_and_affected_connections_are_closed(namespace, processes: Processes, address) -> None:
    ports = [Port("http", address, 8500, 28500)]
    with socket.create_server((address, 8500)), socket.create_server((address, 28500)) as rostra:
        network.redirect(ports)
        keeper = eventually("only the keeper runs", lambda: len(left := processes.left()) == 1 and min(left))
        network.run("nft", "flush ruleset")
        eventually("the redirect returns", is_redirected, 30)
        with socket.create_connection(CONSUL, 60) as waiting, rostra.accept()[0] as accepted:
            send(keeper, signal.SIGSTOP)
            network.run("nft", "flush ruleset")
            accepted.send(b"a response that is no longer translated")
            with socket.create_connection(CONSUL, 60) as direct:
                eventually("the agent sees the bypass", lambda: has_direct_connections(ports))
                send(keeper, signal.SIGCONT)

                for client in (direct, waiting):
                    with pytest.raises(ConnectionError):
                        client.recv(1)
        # The keeper may have been stopped between its first restoration and the closing of connections.
        eventually("the redirect returns again", is_redirected, 30)
        assert not has_direct_connections(ports)

    network.redirect([])
    eventually("the keeper ends", lambda: not processes.left())
    assert not is_redirected()


def test_invalid_redirect_is_refused(namespace) -> None:
    assert "is not a redirect" in run([*ROSTRA, "migrate", "keep-redirect", "http,127.0.0.1,8500,0"]).err
