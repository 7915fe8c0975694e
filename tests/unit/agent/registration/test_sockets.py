"""The limits on the Unix sockets of proxies."""

import errno
import socket

import pytest

from rostra.agent.registration.local import LocalAgent
from rostra.connect_proxy import unix
from rostra.wire.errors import BadRequest


def service(name="web", upstream=None, **fields):
    proxy = {"Upstreams": [{"DestinationName": "db", **upstream}]} if upstream else {}
    return {"Name": name, **fields, "Connect": {"SidecarService": {"Proxy": proxy}}}


@pytest.fixture
async def local():
    agent = LocalAgent(node="n", socket_dirs=("/mesh/",), port_is_busy=lambda address, port: False)
    await agent.start()
    yield agent
    await agent.stop()


@pytest.mark.parametrize(
    ("definition", "message"),
    [
        (service(SocketPath="/other/a"), "LocalServiceSocketPath .* add '/other' to proxy.socket_dirs"),
        (service(upstream={"LocalBindSocketPath": "/mesh/link/a"}), "LocalBindSocketPath .* not allowed over HTTP"),
        (service(SocketPath="/mesh/.."), "must be an absolute path"),
        (service(SocketPath="@abstract"), "must be an absolute path"),
        (service(upstream={"LocalBindSocketPath": "/mesh/a", "LocalBindPort": 1}), "remove one"),
        (service(upstream={"LocalBindSocketPath": "/mesh/a", "LocalBindSocketMode": "rw"}), "an octal mode"),
        (service(upstream={"LocalBindSocketPath": "/mesh/a"}, SocketPath="/mesh/a"), "a path of its own"),
    ],
)
async def test_socket_is_refused(local, definition, message) -> None:
    with pytest.raises(BadRequest, match=message):
        await local.register_service(definition)
    assert not local.services


async def test_files_and_nomad_may_name_any_socket(local) -> None:
    await local.register_service(service(SocketPath="/other/a"), from_file=True)
    await local.register_service(service("_nomad-task-1", {"LocalBindSocketPath": "/alloc/db"}))
    assert local.services["web-sidecar-proxy"].row.proxy["local_service_socket_path"] == "/other/a"
    assert "_nomad-task-1-sidecar-proxy" in local.services


async def test_socket_of_another_service_is_refused(local) -> None:
    for _ in range(2):
        await local.register_service(service(SocketPath="/mesh/a"))
    with pytest.raises(BadRequest, match="used by another service"):
        await local.register_service(service("other", {"LocalBindSocketPath": "/mesh/a"}))


def test_builtin_proxy_follows_no_link_and_replaces_only_a_dead_socket(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").write_text("kept")
    (tmp_path / "link").symlink_to("live")
    with socket.socket(socket.AF_UNIX) as first, socket.socket(socket.AF_UNIX) as second:
        inode = unix.listen(first, "./live", 0o600, 8, takes_over=False)
        assert unix.connect(second, "./link") == errno.ENOTSOCK
        for path, why in (("./file", "no socket"), ("./link", "no socket"), ("./live", "in use")):
            with pytest.raises(OSError, match=why):
                unix.listen(second, path, 0o600, 8, takes_over=False)
        first.close()
        unix.listen(second, "./live", 0o600, 8, takes_over=False)
        unix.remove("./live", inode)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["file", "link", "live"]
    assert (tmp_path / "file").read_text() == "kept"


@pytest.mark.parametrize("is_nested", [False, True])
async def test_nomad_id_does_not_exempt_the_proxy_of_another_service(local, is_nested) -> None:
    """`-sidecar-for web` would select this proxy, and run it on the host."""
    proxy = {"DestinationServiceName": "web", "DestinationServiceID": "web", "LocalServiceSocketPath": "/other/a"}
    body = {"Connect": {"SidecarService": {"Proxy": proxy}}} if is_nested else {"Kind": "connect-proxy", "Proxy": proxy}
    with pytest.raises(BadRequest, match="not allowed over HTTP"):
        await local.register_service({"ID": "_nomad-x", "Name": "web", "Port": 1, **body})


async def test_socket_of_a_service_without_a_proxy_is_refused(local) -> None:
    await local.register_service({"Name": "db", "SocketPath": "/mesh/a"})
    for other in (service("other", {"LocalBindSocketPath": "/mesh/a"}), service("other", SocketPath="/mesh/a")):
        with pytest.raises(BadRequest, match="another service"):
            await local.register_service(other)
    await local.register_service(service("renamed", ID="db", SocketPath="/mesh/a"))
