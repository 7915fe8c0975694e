"""Go's client and each kind of Rostra's TLS clients reach the same verdict on generated servers.

`expected` has the differences that docs/reference/tls-clients.md lists. `ROSTRA_FUZZ_SEED` chooses the seed.
"""

import asyncio
import json
import os
import random
import shutil
import socket
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from rostra.agent.checks import http, http2, tcp
from rostra.agent.checks.spec import CheckSpec
from rostra.agent.proxies.xds import tls
from rostra.agent.proxies.xds.program import find_envoy
from rostra.agent.proxies.xds.shapes import extension
from rostra.agent.telemetry.outbox import Collector
from rostra.cli.api import client_for
from rostra.cli.errors import Failed
from rostra.cli.jobs import handlers
from rostra.runtime.clients.http_client import Unreachable, fetch
from rostra.runtime.network.targets import ANYWHERE
from rostra.server.ca import vault_client
from tests.support.processes import eventually, free_port, processes, run
from tests.support.tls_servers import HOST, cases, serving
from tests.support.traffic import needs_envoy

GO = shutil.which("go")
GO_CLIENT = Path(__file__).with_name("tls_client") / "main.go"
TIMEOUT_S = 60
CASES = cases(random.Random(int(os.environ.get("ROSTRA_FUZZ_SEED", "1"))), 200)

pytestmark = [pytest.mark.programs, pytest.mark.long, pytest.mark.skipif(GO is None, reason="go is not on the PATH")]


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    """All servers, each with what a client needs to reach it, and with the verdict of Go."""
    directory = tmp_path_factory.mktemp("cas")
    found = []
    with serving(CASES) as servers:
        for number, server in enumerate(servers):
            ca_file = directory / f"{number}.pem"
            ca_file.write_text(server.ca_pem)
            address = f"{HOST}:{server.port}"
            about = {"name": server.case.names[0], "address": address, "url": f"https://{address}"}
            found.append(SimpleNamespace(**server._asdict(), **about, ca_file=str(ca_file)))
        requests = "".join(f"{one.url} {one.name} {one.ca_file}\n" for one in found)
        done = run([GO, "run", GO_CLIENT], stdin=requests.encode(), timeout_s=600)
        assert done.status == 0, done.err
        for one, verdict in zip(found, done.out.splitlines(), strict=True):
            one.of_go = verdict
        yield found


def expected(case, is_envoy):
    """Return the verdicts that a client may reach although Go does not."""
    is_stricter = case.use in ("for any purpose", "only for signing certificates")
    if is_envoy:
        is_stricter |= case.chain == "constrained by address"
        is_laxer = case.chain == "too long" or case.names[1].startswith("a*")
    else:
        has_more = {case.key, case.ca_key, case.group} & {"Ed448", "X448"} or "SHA256" in case.suites
        is_laxer = has_more or not case.names[1]
    return {verdict for verdict, applies in ((False, is_stricter), (True, is_laxer)) if applies}


# Each client returns "ok", or the error that the user sees.


def check(probe, target, **fields):
    spec = CheckSpec(
        "c", "c", "", tls_ca_file=target.ca_file, tls_server_name=target.name, timeout_s=TIMEOUT_S, **fields
    )
    result = asyncio.run(probe(spec))
    return "ok" if result.status == "passing" else result.output


def https_check(target):
    return check(http.run, target, http=target.url)


def tcp_check(target):
    return check(tcp.run, target, tcp=target.address, tcp_use_tls=True)


def h2ping_check(target):
    return check(http2.ping, target, h2ping=target.address)


def command_line(target):
    flags = {"http-addr": target.url, "ca-file": target.ca_file, "tls-server-name": target.name}
    try:
        client_for(defaultdict(str, flags)).get("/v1/agent/self")
    except Failed as error:
        return str(error)
    return "ok"


def fetched(target, trust):
    try:
        fetch(target.url, trust, {}, timeout_s=TIMEOUT_S)
    except Unreachable as error:
        return str(error)
    return "ok"


def vault(target):
    config = {"Address": target.url, "CAFile": target.ca_file, "TLSServerName": target.name}
    return fetched(target, vault_client._tls(config, ()))


def identity_provider(target):
    return fetched(target, target.ca_pem)


def collector(target):
    async def send():
        sender = Collector(lambda: ANYWHERE, target.ca_pem)
        try:
            await sender.post(target.url, b"")
        except OSError as error:
            return str(error)
        finally:
            await sender.close()
        return "ok"

    return asyncio.run(send())


def watch_handler(target):
    handlers._tls_context.cache_clear()
    with mock.patch.dict(os.environ, SSL_CERT_FILE=target.ca_file, SSL_CERT_DIR=os.devnull):
        error, _ = handlers.post({"path": target.url}, SimpleNamespace(at_index=1, json=b""))
    handlers._tls_context.cache_clear()
    return error or "ok"


def test_clients_agree_with_go(running):
    surprises = []
    accepted = 0
    for target in running:
        of_go = target.of_go
        accepted += of_go == "ok"
        clients = [https_check, tcp_check, h2ping_check, command_line, vault]
        clients += [identity_provider, collector, watch_handler] * (target.name == HOST)  # they take the URL's host
        verdicts = {client.__name__: client(target) for client in clients}
        assert len({one == "ok" for one in verdicts.values()}) == 1, (target.case, verdicts)
        assert all(verdicts.values()), (target.case, verdicts)
        is_accepted = verdicts["https_check"] == "ok"
        if is_accepted not in {of_go == "ok", *expected(target.case, is_envoy=False)}:
            surprises.append(f"{target.case}: Go: {of_go}; Rostra: {verdicts['https_check']}")

    assert not surprises, "\n".join(surprises)
    assert len(CASES) / 4 < accepted < len(CASES) * 3 / 4


@needs_envoy
def test_gateway_agrees_with_go(running, tmp_path):
    ports = [free_port(HOST) for _ in running]
    resources = {
        "listeners": [_listener(port) for port in ports],
        "clusters": [_cluster(port, target) for port, target in zip(ports, running)],
    }
    (tmp_path / "envoy.json").write_text(json.dumps({"static_resources": resources}))
    with processes() as started:
        started.start([find_envoy(), "--disable-hot-restart", "--concurrency", "1", "-c", tmp_path / "envoy.json"])
        eventually("Envoy listens", lambda: any(map(_is_relayed, ports[-20:])), 120)
        relayed = [_is_relayed(port) for port in ports]

    surprises = [
        f"{target.case}: Go: {target.of_go}"
        for target, is_relayed in zip(running, relayed)
        if is_relayed not in {target.of_go == "ok", *expected(target.case, is_envoy=True)}
    ]
    assert not surprises, "\n".join(surprises)


def _listener(port):
    relay = extension("filters.network.tcp_proxy.v3.TcpProxy", stat_prefix="relay", cluster=str(port))
    return {
        "address": {"socket_address": {"address": HOST, "port_value": port}},
        "filter_chains": [{"filters": [relay]}],
    }


def _cluster(port, target):
    endpoint = {"endpoint": {"address": {"socket_address": {"address": HOST, "port_value": target.port}}}}
    assignment = {"cluster_name": str(port), "endpoints": [{"lb_endpoints": [endpoint]}]}
    secured = tls.to_outside({"filename": target.ca_file}, target.name)
    return {"name": str(port), "connect_timeout": f"{TIMEOUT_S}s", "load_assignment": assignment} | secured


def _is_relayed(port):
    with suppress(ConnectionError), socket.create_connection((HOST, port), TIMEOUT_S) as connection:
        connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
        return connection.recv(64).startswith(b"HTTP/1.1 200")
    return False
