"""A slow name delays only its own users. The silent lookups of these tests end only after the assertions."""

import asyncio
import socket
import ssl
import threading
from unittest.mock import Mock

import pytest

from rostra.runtime.clients.http_client import Unreachable, fetch
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.runtime.network import event_loop, names
from rostra.runtime.tls.handshakes import explain
from tests.support.resolver import fake_resolver

on_both_loops = pytest.mark.parametrize("use_uvloop", [False, True], ids=["asyncio", "uvloop"])
LOOPBACK = ("127.0.0.1",)


@pytest.fixture(autouse=True)
def asked():
    with fake_resolver() as asked:
        yield asked


def start_silent_lookups(count):
    for number in range(count):
        names.recent(f"db{number}.silent", 0)


def test_new_name_resolves_beside_a_thousand_silent_ones(monkeypatch):
    monkeypatch.setattr(names, "threads_allowed", lambda _: names.THREADS_MAX)
    start_silent_lookups(1000)
    assert names.resolve("new.test", 30) == LOOPBACK


def test_local_and_known_names_resolve_when_all_threads_are_busy(monkeypatch, asked):
    monkeypatch.setattr(names, "threads_allowed", lambda _: 8)
    names.resolve("known.test", 30)
    start_silent_lookups(1000)
    assert names.resolve("known.test", 30) == LOOPBACK
    assert names.resolve("localhost", 30)
    assert sum(host.endswith(".silent") for host in asked) <= 8


def test_lookups_of_one_test_do_not_reach_the_resolver_of_the_next(monkeypatch, asked):
    monkeypatch.setattr(names, "threads_allowed", lambda _: 8)
    with fake_resolver() as earlier:
        start_silent_lookups(100)
    assert len(earlier) == 100
    assert asked == []


def test_names_that_were_slow_leave_threads_for_new_names(monkeypatch):
    monkeypatch.setattr(names, "threads_allowed", lambda _: 8)
    with monkeypatch.context() as patch:
        patch.setattr(names, "SLOW_S", 0)
        patch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror(socket.EAI_AGAIN, "Try again")))
        for number in range(20):
            with pytest.raises(names.LookupFailed, match="try again"):
                names.resolve(f"db{number}.silent", 30)
    start_silent_lookups(20)
    assert names.resolve("new.test", 30) == LOOPBACK


def test_names_that_have_just_become_silent_leave_threads_for_new_names(monkeypatch):
    monkeypatch.setattr(names, "threads_allowed", lambda _: 8)
    with monkeypatch.context() as patch:
        patch.setattr(socket, "getaddrinfo", Mock(return_value=[(0, 0, 0, "", ("127.0.0.1", 0))]))
        for number in range(20):
            names.resolve(f"db{number}.silent", 30)
    start_silent_lookups(20)
    assert names.resolve("new.test", 30) == LOOPBACK


def test_concurrent_lookups_of_a_name_are_shared(asked):
    for _ in range(20):
        names.recent("db.silent", 0)
    names.resolve("other.test", 30)
    assert asked.count("db.silent") <= 1


def test_lookup_recovers_after_no_thread_could_start(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError))
        with pytest.raises(names.LookupFailed, match="TasksMax"):
            names.resolve("a.test", 30)
    assert names.resolve("a.test", 30) == LOOPBACK


@pytest.mark.parametrize(("line", "group"), [("0::/a/b", "a"), ("0::/", ""), ("7:pids:/a/b", "pids/a/b")])
def test_lookups_leave_most_tasks_of_the_cgroup_free(tmp_path, line, group):
    (tmp_path / "cgroup").write_text(line)
    (tmp_path / group).mkdir(parents=True, exist_ok=True)
    (tmp_path / group / "pids.max").write_text("100\n")
    (tmp_path / group / "pids.current").write_text("50\n")
    assert names.threads_allowed(10, str(tmp_path / "cgroup"), str(tmp_path)) == 20


@on_both_loops
def test_loop_looks_up_names_but_not_addresses(use_uvloop, asked):
    async def main(port):
        for host in ("127.0.0.1", "a.test"):
            _, writer = await asyncio.open_connection(host, port)
            writer.close()
            with socket.socket() as client:
                client.setblocking(False)
                await asyncio.get_running_loop().sock_connect(client, (host, port))

    with socket.create_server(("127.0.0.1", 0)) as server:
        event_loop.run(main(server.getsockname()[1]), use_uvloop=use_uvloop)
    assert asked == ["a.test", "a.test"]


@on_both_loops
def test_loop_ends_during_a_lookup_and_the_timeout_names_it(use_uvloop):
    async def main():
        async with asyncio.timeout(0.01):
            await asyncio.open_connection("db.silent", 1, ssl=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))

    with pytest.raises(TimeoutError) as raised:
        event_loop.run(main(), use_uvloop=use_uvloop)
    assert explain(raised.value) == "lookup db.silent: i/o timeout"


async def test_link_local_address_keeps_its_zone():
    [(*_, address)] = await event_loop.address_infos("fe80::1%lo", 80)
    assert address == ("fe80::1%lo", 80, 0, socket.if_nametoindex("lo"))


def test_timeout_of_a_fetch_covers_and_names_the_lookup():
    with pytest.raises(Unreachable, match=r"lookup idp\.silent: i/o timeout after 0\.1 s"):
        fetch("http://idp.silent/", "", {}, timeout_s=0.1)


def test_hanging_optional_work_delays_neither_the_default_threads_nor_the_end_of_the_loop():
    ended = threading.Event()
    threads = SideThreads(2, "test")

    async def main():
        with pytest.raises(ZeroDivisionError):
            await threads.run(divmod, 1, 0)
        await asyncio.wait([asyncio.create_task(threads.run(ended.wait)) for _ in range(50)], timeout=0)
        return await asyncio.to_thread(lambda: "done")

    assert event_loop.run(main()) == "done"
    ended.set()
