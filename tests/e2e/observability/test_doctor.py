"""`rostra doctor` on the hosts of a cluster with ACLs: it reports each injected fault, and nothing else.

Each fault is real: a full file system, a deleted token, a frozen agent. Faults that only the doctor should see are in a
separate mount namespace. A wrong clock is visible only to the doctor's process (`other_clock.c`).
"""

import json
import os
import resource
import shutil
import signal
import socket
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from rostra.runtime.tls.secret import generate_secret
from tests.support.hosts.doctor import why_not, write_certificate
from tests.support.processes import ROSTRA, Api, Done, Ports, Process, Processes, eventually, free_port, new_host, run
from tests.support.releases import VERSIONS, release
from tests.support.slow_sync import SlowSync, compiled

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

MANAGEMENT, OWN, OWN_ACCESSOR = (str(uuid.uuid4()) for _ in range(3))
SERVERS = ("s1", "s2", "s3")
NOBODY = 65534
CLOCK = Path(__file__).parents[2] / "support" / "other_clock.c"


@dataclass
class Look:
    """The environment of a doctor run. `mounts` is a shell script that sets up the doctor's mount namespace."""

    host: str = "c1"
    mounts: str = ""
    env: dict[str, str] = field(default_factory=dict)


class Hosts:
    """Three servers and the client c1, each with an address, a configuration and a data directory of its own."""

    def __init__(self, processes: Processes) -> None:
        self.processes = processes
        self.directory = processes.directory
        self.secret = generate_secret()
        self.address = {name: new_host() for name in (*SERVERS, "c1")}
        self.ports = Ports.free(self.address["s1"])
        self.running: dict[str, Process] = {}
        (self.directory / "resolv.conf").write_text(f"nameserver {self.address['c1']}\n")
        (self.directory / "nsswitch.conf").write_text("hosts: files dns\n")

    def settings(self, name: str, **more: Any) -> dict[str, Any]:
        address = self.address.setdefault(name, new_host())
        ports = {"http": self.ports.http, "server": self.ports.server, "serf_lan": self.ports.serf, "dns": -1}
        token = OWN if name == "c1" else MANAGEMENT
        return {
            "node_name": name,
            "data_dir": str(self.data(name)),
            "bind_addr": address,
            "client_addr": address,
            "ports": {**ports, **more.pop("ports", {})},
            "retry_join": [f"{self.address[server]}:{self.ports.serf}" for server in SERVERS],
            "encrypt": self.secret,
            "acl": {"enabled": True, "default_policy": "deny", "tokens": {"agent": token}},
            **more,
        }

    def data(self, name: str) -> Path:
        return self.directory / name / "data"

    def configure(self, name: str, settings: dict[str, Any], file: str = "rostra.json") -> Path:
        path = self.directory / name / "config" / file
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(settings))
        path.chmod(0o640)
        return path

    def start(self, name: str, env: dict[str, str] | None = None) -> None:
        argv = [*ROSTRA, "agent", f"-config-dir={self.directory}/{name}/config"]
        self.running[name] = self.processes.start(argv, env=env)

    @contextmanager
    def run(self, name: str, env: dict[str, str] | None = None) -> Iterator[None]:
        """An agent for a while."""
        self.start(name, env)
        try:
            self.wait_for(name)
            yield
        finally:
            self.running[name].stop()

    def wait_for(self, name: str) -> None:
        eventually(f"{name} has all its parts", lambda: "agent is running" in self.running[name].log, 20)

    def api(self, name: str) -> Api:
        return Api(self.address[name], self.ports.http)

    def join_token(self, *flags: str) -> str:
        whom = (f"-http-addr={self.api('s1').address}", f"-token={MANAGEMENT}")
        done = self.processes.rostra("join-token", "create", *flags, *whom)
        assert done.status == 0, done.err
        return done.out.strip()

    def write_token(self, *services: str) -> bool:
        """c1's: of its node and these services."""
        names = [{"ServiceName": name} for name in services]
        body = {"AccessorID": OWN_ACCESSOR, "SecretID": OWN, "ServiceIdentities": names}
        body["NodeIdentities"] = [{"NodeName": "c1", "Datacenter": "dc1"}]
        known = self.ask("GET", f"/v1/acl/token/{OWN_ACCESSOR}").status == 200
        if known:
            del body["SecretID"]
        answer = self.ask("PUT", f"/v1/acl/token/{OWN_ACCESSOR}" if known else "/v1/acl/token", body)
        assert answer.status == 200, answer.body
        return True

    def ask(self, method: str, path: str, body: Any = None) -> Any:
        return self.api("s1").request(method, f"{path}?token={MANAGEMENT}", body)

    def examine(self, look: Look) -> Done:
        binds = "".join(f"mount --bind {self.directory}/{name} /etc/{name}; " for name in _RESOLVER)
        script = f'set -e; {binds}{look.mounts}\nexec "$@"'
        doctor = [*ROSTRA, "doctor", f"-config-dir={self.directory}/{look.host}/config", "-format=json"]
        return run(["unshare", "-m", "sh", "-c", script, "sh", *doctor], env={**self.processes.env, **look.env})

    def faults(self, look: Look) -> list[tuple[str, str]]:
        """(name, what was found) of each."""
        done = self.examine(look)
        assert done.err == "", done.err
        findings = json.loads(done.out)["Findings"]
        found = [(one["Name"], one["Found"]) for one in findings if one["Status"] == "fault"]
        assert all(one["Mend"] for one in findings if one["Status"] == "fault")
        assert done.status == (1 if found else 0)
        return found


_RESOLVER = ("resolv.conf", "nsswitch.conf")


@pytest.fixture(scope="module")
def hosts(module_processes: Processes) -> Hosts:
    if lacking := why_not():
        pytest.skip(lacking)
    hosts = Hosts(module_processes)
    for name in SERVERS:
        tokens = {"agent": MANAGEMENT, "initial_management": MANAGEMENT}
        acl = {"enabled": True, "default_policy": "deny", "tokens": tokens}
        hosts.configure(name, hosts.settings(name, server=True, bootstrap_expect=3, retry_interval="1s", acl=acl))
        hosts.start(name)
    write_certificate(hosts.directory / "https", days=(-10, 300))
    ports = {"dns": 53, "https": free_port(hosts.address["c1"])}
    files = {"cert_file": f"{hosts.directory}/https.pem", "key_file": f"{hosts.directory}/https.key"}
    web = {"name": "web", "port": 80, "connect": {"sidecar_service": {}}}
    hosts.configure("c1", hosts.settings("c1", ports=ports, **files, services=[web]))
    eventually("there is a leader", lambda: hosts.ask("GET", "/v1/status/leader").json(), 20)
    eventually("tokens can be made", lambda: hosts.write_token("web"), 20)
    hosts.start("c1")
    hosts.wait_for("c1")
    return hosts


@pytest.mark.parametrize("name", [*SERVERS, "c1"])
def test_a_healthy_host_has_no_fault(hosts: Hosts, name: str) -> None:
    eventually("no fault is named", lambda: hosts.faults(Look(name)) == [], 20)


# -- faults ------------------------------------------------------------------------------------------------------------

Seed = Callable[[Hosts], AbstractContextManager[Look]]
FAULTS: dict[str, tuple[str, str, Seed]] = {}


def fault(name: str, found: str) -> Callable[[Callable[[Hosts], Iterator[Look]]], Seed]:
    """A fault that the test `name` has to find, and a part of what it says."""

    def add(seed: Callable[[Hosts], Iterator[Look]]) -> Seed:
        FAULTS[seed.__name__] = (name, found, contextmanager(seed))
        return FAULTS[seed.__name__][2]

    return add


def extra(hosts: Hosts, settings: dict[str, Any], name: str = "zz.json") -> AbstractContextManager[Path]:
    """Another file in the configuration of c1, whose agent does not read it."""

    @contextmanager
    def there() -> Iterator[Path]:
        path = hosts.configure("c1", settings, name)
        try:
            yield path
        finally:
            path.unlink()

    return there()


@contextmanager
def changed(path: Path) -> Iterator[Path]:
    """A file that is as before in the end, with its mode and owner."""
    data = path.read_bytes()
    about = path.stat()
    try:
        yield path
    finally:
        path.write_bytes(data)
        path.chmod(about.st_mode & 0o777)
        os.chown(path, about.st_uid, about.st_gid)


@fault("configuration", "unknown configuration key")
def a_typing_error_in_the_configuration(hosts: Hosts) -> Iterator[Look]:
    with extra(hosts, {"node_nam": "c1"}):
        yield Look()


@fault("settings", "ZZ.JSON: skipped")
def a_skipped_file_beside_an_unsupported_setting(hosts: Hosts) -> Iterator[Look]:
    with extra(hosts, {}, "ZZ.JSON"), extra(hosts, {"server_rejoin_age_max": "24h"}):
        yield Look()


@fault("config-access", "user nobody cannot read")
def a_configuration_that_the_agents_user_cannot_read(hosts: Hosts) -> Iterator[Look]:
    hosts.configure("n1", hosts.settings("n1"))
    hosts.data("n1").mkdir()
    os.chown(hosts.data("n1"), NOBODY, NOBODY)
    yield Look("n1")


@fault("secret-files", "rostra.json contains a secret")
def a_secret_that_everybody_can_read(hosts: Hosts) -> Iterator[Look]:
    with changed(hosts.directory / "c1/config/rostra.json") as path:
        path.chmod(0o644)
        yield Look()


@fault("secret-files", "node.key contains a secret")
def a_node_key_that_others_can_read(hosts: Hosts) -> Iterator[Look]:
    with changed(hosts.data("c1") / "tls/node.key") as path:
        path.chmod(0o640)
        yield Look()


@fault("data-owner", "node-id: not owned by the agent's user root")
def a_file_of_another_user_in_the_data_directory(hosts: Hosts) -> Iterator[Look]:
    with changed(hosts.data("c1") / "node-id") as path:
        os.chown(path, NOBODY, NOBODY)
        yield Look()


@fault("data-format", "has format 99")
def a_data_directory_of_a_newer_version(hosts: Hosts) -> Iterator[Look]:
    with changed(hosts.data("c1") / "format") as path:
        path.write_text('{"format": 99}')
        yield Look()


@fault("data-writable", "is on a read-only file system")
def a_data_directory_that_is_read_only(hosts: Hosts) -> Iterator[Look]:
    data = hosts.data("c1")
    yield Look(mounts=f"mount --bind {data} {data}; mount -o remount,ro,bind {data}")


def on_a_small_disk(hosts: Hosts, options: str, fill: str) -> Look:
    """c1's data directory, on a file system of its own that `fill` fills."""
    data = hosts.data("c1")
    new = hosts.directory / "small"
    new.mkdir(exist_ok=True)
    copied = f"mount -t tmpfs -o mode=700,{options} small {new}; cp -a {data}/. {new}; mount --bind {new} {data}"
    return Look(mounts=f"{copied}; {fill}".format(data=data))


@fault("disk-space", "has 0 MB free")
def a_full_disk(hosts: Hosts) -> Iterator[Look]:
    yield on_a_small_disk(hosts, "size=8m", "cat /dev/zero > {data}/fill 2> /dev/null || true")


@fault("disk-files", "has 0 free inodes")
def a_disk_without_inodes(hosts: Hosts) -> Iterator[Look]:
    fill = "i=0; while mkdir {data}/d$i 2> /dev/null; do i=$((i + 1)); done"
    yield on_a_small_disk(hosts, "size=50%,nr_inodes=200", fill)


@fault("disk-sync", "the fastest sync took")
def a_slow_disk(hosts: Hosts) -> Iterator[Look]:
    library = compiled(hosts.directory)
    if library is None:
        pytest.skip("needs a C compiler")
    disk = SlowSync(library, hosts.directory / "slow")
    disk.slow(100)
    yield Look(env=disk.env)


@fault("open-files", "may open 512 files")
def an_agent_that_may_open_few_files(hosts: Hosts) -> Iterator[Look]:
    pid = hosts.running["c1"].pid
    before = resource.prlimit(pid, resource.RLIMIT_NOFILE, (512, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    try:
        yield Look()
    finally:
        resource.prlimit(pid, resource.RLIMIT_NOFILE, before)


@fault("address", "192.0.2.7 is not an address of this host")
def an_address_of_another_host(hosts: Hosts) -> Iterator[Look]:
    hosts.configure("n2", hosts.settings("n2", bind_addr="192.0.2.7"))
    yield Look("n2")


@fault("port-taken", "(HTTP) is in use by")
def a_port_that_another_program_has(hosts: Hosts) -> Iterator[Look]:
    hosts.configure("n3", hosts.settings("n3"))
    with socket.create_server((hosts.address["n3"], hosts.ports.http)):
        yield Look("n3")


@fault("port-closed", "(DNS)")
def a_port_that_the_agent_has_not_opened(hosts: Hosts) -> Iterator[Look]:
    with extra(hosts, {"ports": {"dns": free_port(hosts.address["c1"])}}):
        yield Look()


@fault("agent", "no agent is running")
def an_agent_that_has_ended(hosts: Hosts) -> Iterator[Look]:
    hosts.running["c1"].stop()
    try:
        yield Look()
    finally:
        hosts.start("c1")
        hosts.wait_for("c1")


@fault("agent-answers", "does not respond")
def an_agent_that_hangs(hosts: Hosts) -> Iterator[Look]:
    hosts.running["c1"].send(signal.SIGSTOP)
    try:
        yield Look()
    finally:
        hosts.running["c1"].send(signal.SIGCONT)


@fault("agent-version", f"the agent runs {VERSIONS[-1]}")
def an_agent_that_was_not_restarted_after_an_upgrade(hosts: Hosts) -> Iterator[Look]:
    hosts.configure("old", hosts.settings("old"))
    with hosts.run("old", release(VERSIONS[-1], hosts.directory)):
        yield Look("old")


@fault("proxies", "late-sidecar-proxy: nothing listens")
def a_service_whose_proxy_does_not_run(hosts: Hosts) -> Iterator[Look]:
    sidecar = {"proxy": {"config": {"supervise": False}}}
    late = {"name": "late", "port": 81, "connect": {"sidecar_service": sidecar}}
    path = f"?token={MANAGEMENT}"
    hosts.api("c1").done(f"/v1/agent/service/register{path}", late)
    try:
        yield Look()
    finally:
        hosts.api("c1").done(f"/v1/agent/service/deregister/late{path}")


@fault("node-certificate", "issued.pem expired 5 days ago")
def a_node_certificate_that_was_not_renewed(hosts: Hosts) -> Iterator[Look]:
    with changed(hosts.data("c1") / "tls/issued.pem") as path:
        key = serialization.load_pem_private_key((path.parent / "node.key").read_bytes(), None)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        write_certificate(path, (-35, -5), key)
        yield Look()


@fault("https-certificate", "the certificate expired")
def an_expired_certificate_for_https(hosts: Hosts) -> Iterator[Look]:
    with changed(hosts.directory / "https.pem"), changed(hosts.directory / "https.key"):
        write_certificate(hosts.directory / "https", (-90, -1))
        yield Look()


@fault("https-certificate", "expires in 3 days, and should have been renewed")
def a_certificate_for_https_that_ends_soon(hosts: Hosts) -> Iterator[Look]:
    with changed(hosts.directory / "https.pem"), changed(hosts.directory / "https.key"):
        write_certificate(hosts.directory / "https", (-87, 3))
        yield Look()


@fault("https-certificate", "the HTTPS certificate that the agent last loaded")
def a_renewed_certificate_for_https_without_a_reload(hosts: Hosts) -> Iterator[Look]:
    reload = f"/v1/agent/reload?token={MANAGEMENT}"
    with changed(hosts.directory / "https.pem"), changed(hosts.directory / "https.key"):
        write_certificate(hosts.directory / "https", (-87, 3))
        hosts.api("c1").done(reload)
    try:
        yield Look()
    finally:
        hosts.api("c1").done(reload)


def joining(hosts: Hosts, name: str, token: str) -> Look:
    settings = hosts.settings(name, join_token=token)
    del settings["encrypt"], settings["retry_join"]
    hosts.configure(name, settings)
    return Look(name)


@fault("join-token", "damaged")
def a_join_token_that_was_not_copied_whole(hosts: Hosts) -> Iterator[Look]:
    yield joining(hosts, "n4", hosts.join_token()[:-40])


@fault("join-token", "the join token ended")
def a_join_token_that_has_ended(hosts: Hosts) -> Iterator[Look]:
    yield joining(hosts, "n5", hosts.join_token("-ttl=1s"))


@fault("join-token", "is for node other")
def a_join_token_for_another_node(hosts: Hosts) -> Iterator[Look]:
    yield joining(hosts, "n6", hosts.join_token("-node=other"))


@fault("server-ports", "connection refused")
def a_server_that_cannot_be_reached(hosts: Hosts) -> Iterator[Look]:
    hosts.running["s3"].stop()
    try:
        yield Look()
    finally:
        hosts.start("s3")
        hosts.wait_for("s3")


@fault("join-addresses", "connection refused")
def a_join_address_where_nobody_answers(hosts: Hosts) -> Iterator[Look]:
    with extra(hosts, {"retry_join": [new_host()]}):
        yield Look()


@fault("trust", "is not of this cluster")
def another_cluster_secret(hosts: Hosts) -> Iterator[Look]:
    hosts.configure("n7", hosts.settings("n7", encrypt=generate_secret()))
    with hosts.run("n7"):
        yield Look("n7")


@fault("admission", "belongs to another node key")
def two_nodes_of_one_name(hosts: Hosts) -> Iterator[Look]:
    hosts.configure("n8", hosts.settings("n8", node_name="c1"))
    with hosts.run("n8"):
        yield Look("n8")


@fault("clock", "this host's clock is 60 minutes ahead of server s1")
def a_clock_that_is_an_hour_off(hosts: Hosts) -> Iterator[Look]:
    library = compiled(hosts.directory, CLOCK)
    if library is None:
        pytest.skip("needs a C compiler")
    yield Look(env={"LD_PRELOAD": str(library), "CLOCK_AHEAD_S": "3600"})


@fault("agent-token", "do not know the agent's token")
def an_agent_whose_token_was_deleted(hosts: Hosts) -> Iterator[Look]:
    assert hosts.ask("DELETE", f"/v1/acl/token/{OWN_ACCESSOR}").status == 200
    try:
        yield Look()
    finally:
        hosts.write_token("web")


@fault("agent-rights", "lacks service:write on web")
def an_agent_that_may_not_register_its_service(hosts: Hosts) -> Iterator[Look]:
    hosts.write_token("other")
    try:
        yield Look()
    finally:
        hosts.write_token("web")


@fault("dns", "no response")
def a_firewall_that_drops_dns(hosts: Hosts) -> Iterator[Look]:
    if shutil.which("nft") is None:
        pytest.skip("needs nft")
    table = f"rostra_{os.getpid()}"
    drop = f"ip daddr {hosts.address['c1']} udp dport 53 drop"
    rules = f"table ip {table} {{ chain input {{ type filter hook input priority 0; {drop}; }}; }}"
    if (done := run(["nft", rules])).status:
        pytest.skip(f"needs nftables: {done.first_line}")
    try:
        yield Look()
    finally:
        run(["nft", "delete", "table", "ip", table])


@fault("resolver", "cannot resolve names under consul")
def a_host_that_asks_another_name_server(hosts: Hosts) -> Iterator[Look]:
    with changed(hosts.directory / "resolv.conf") as path:
        path.write_text(f"nameserver {new_host()}\n")
        yield Look()


@fault("recursors", "connection refused")
def a_recursor_that_does_not_answer(hosts: Hosts) -> Iterator[Look]:
    with extra(hosts, {"recursors": [new_host()]}):
        yield Look()


#: Further tests that fail because of a fault. A sidecar closes when the token that it uses is refused.
CONSEQUENCES = {
    "an_agent_that_may_not_register_its_service": ("proxy-tokens",),
    "an_agent_whose_token_was_deleted": ("proxy-tokens",),
}


@pytest.mark.parametrize("made", FAULTS)
@pytest.mark.long
def test_only_the_injected_fault_is_reported(hosts: Hosts, made: str) -> None:
    name, found, seed = FAULTS[made]

    def is_named(look: Look) -> bool:
        faults = hosts.faults(look)
        assert sorted(one for one, _ in faults) == sorted([name, *CONSEQUENCES.get(made, ())]), faults
        assert found in dict(faults)[name], faults
        return True

    with seed(hosts) as look:
        eventually("it is named", lambda: is_named(look), 15)


@pytest.mark.long
def test_an_envoy_that_is_needed_and_missing_is_named(processes: Processes) -> None:
    processes.env["ROSTRA_ENVOY"] = str(processes.directory / "none")
    agent = processes.dev()
    agent.api.done("/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})
    agent.api.done("/v1/agent/service/register", {"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}})

    def is_named() -> bool:
        findings = json.loads(agent.rostra("doctor", "-format=json").out)["Findings"]
        (envoy,) = (one for one in findings if one["Name"] == "envoy")
        assert envoy["Status"] == "fault", envoy
        assert "Envoy is not installed" in envoy["Found"], envoy
        return True

    eventually("it is named", is_named, 15)


@pytest.mark.long
def test_agent_on_other_ports_does_not_fail_without_its_configuration(processes: Processes) -> None:
    agent = processes.dev()
    by_flag = processes.rostra("doctor", "-format=json", f"-http-addr={agent.api.address}")
    for done in (by_flag, agent.rostra("doctor", "-format=json")):
        findings = {one["Name"]: one for one in json.loads(done.out)["Findings"]}
        assert [one for one in findings.values() if one["Status"] == "fault"] == []
        assert done.status == 3
        assert {findings[name]["Status"] for name in ("agent", "agent-answers", "leader", "envoy")} == {"healthy"}
        for name in ("settings", "disk-space", "port-taken", "port-closed", "agent-token", "trust", "dns"):
            assert findings[name]["Skipped"]
            assert "-config-dir" in findings[name]["Found"]


@pytest.mark.long
def test_no_fault_remains(hosts: Hosts) -> None:
    eventually("no fault is named", lambda: hosts.faults(Look()) == [], 30)
