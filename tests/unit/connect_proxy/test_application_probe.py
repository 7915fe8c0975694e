"""The probe tells whether an application listens, and the application does not notice."""

import select
import socket

import pytest

from rostra.connect_proxy.application_probe import is_refused
from rostra.connect_proxy.session import Dial
from tests.support.ports import leave_in_time_wait
from tests.support.processes import free_port


@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_UNIX])
def test_probe_opens_no_connection_and_notices_a_stop_at_once(family, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with socket.socket(family) as listener:
        listener.bind("app" if family == socket.AF_UNIX else ("127.0.0.1", 0))
        listener.listen(1)
        target = Dial("", 0, 1, path="app") if family == socket.AF_UNIX else Dial(*listener.getsockname(), 1)

        assert not any(is_refused(target) for _ in range(20))
        assert select.select([listener], [], [], 0.25)[0] == []
    assert is_refused(target)


def test_probe_notices_the_stop_of_a_busy_application():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        target = Dial(*listener.getsockname(), 1)
        leave_in_time_wait(listener)

    assert all(is_refused(target) for _ in range(300))


def test_probe_that_gets_the_applications_port_does_not_take_itself_for_the_application(monkeypatch):
    bind = socket.socket.bind
    port = free_port("127.0.0.1")
    ports = iter([port, 0])
    monkeypatch.setattr(socket.socket, "bind", lambda probe, _: bind(probe, ("127.0.0.1", next(ports))))

    assert is_refused(Dial("127.0.0.1", port, 1))
