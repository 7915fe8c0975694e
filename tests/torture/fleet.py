"""A cluster as users run it: three servers and three clients from `rostra init`, and a linked secondary.

Each host is a network namespace with its own disk, clock, name server, log reader and units. Use this only inside
private namespaces (`isolation.py`), because it mounts over /etc/resolv.conf and /dev/shm. Methods block.
"""

import http.client
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import uuid
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from rostra.agent.proxies.xds.program import find_envoy
from tests.support import processes as support
from tests.support.generated.settings import nested
from tests.support.isolation import INSIDE, inside
from tests.support.network import Network, run
from tests.support.nodes import HTTP
from tests.support.processes import REPO, ROSTRA, Done, Process, Processes, eventually
from tests.support.releases import release
from tests.support.slow_sync import SlowSync, compiled
from tests.torture.facilities import LOOPBACK, LogPipe, NameServer, WallClock, find_libfaketime
from tests.torture.hosts import Answer, Host, TortureCluster
from tests.torture.timers import sitecustomize as timers
from tests.torture.units import Unit

SERVERS = ("s1", "s2", "s3")
CLIENTS = ("c1", "c2", "c3")
#: The only server of the datacenter dc2.
SECONDARY = "secondary"
#: How long an operator repeats a step that other events obstruct. `eventually` waits five times as long.
OPERATOR_S = 20.0
_WITH_BOOT_ID = 'mount --bind "$0" /proc/sys/kernel/random/boot_id; exec "$@"'


def missing_tools() -> str:
    """Return why a fleet cannot run on this machine, or ""."""
    if find_libfaketime() is None:
        return "no libfaketime"
    if not find_envoy():
        return "no Envoy"
    return next((f"no `{tool}`" for tool in ("cc", "openssl") if shutil.which(tool) is None), "")


def in_parallel(work: Callable[[Any], object], items: Iterable[Any]) -> None:
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(work, items))


class FleetHost(Host):
    """A host with the units that Ansible installs. A server has no proxies."""

    def __init__(self, fleet: Fleet, name: str) -> None:
        home = fleet.directory / name
        self.config_dir = home / "config"
        self.config_dir.mkdir(parents=True)
        disk = SlowSync(compiled(fleet.directory), home / "disk")
        super().__init__(fleet, name, fleet.network.addresses[name], name not in CLIENTS, disk)
        self._fleet = fleet
        self.data_dir = home / "data"
        self.mount_small_disk()
        self.name_server = NameServer(name)
        self.clock = WallClock(fleet.directory / f"{name}.clock")
        self.log_pipe = LogPipe(home / "log")
        self.logs = [self.log_pipe.path]
        self._boot_id = home / "boot-id"
        self._boot_id.write_text(f"{uuid.uuid4()}\n")
        self._installation = home / "installation"
        self.env = disk.env | self.clock.env
        self.env["LD_PRELOAD"] += f":{disk.env['LD_PRELOAD']}"
        self.agent = self._unit("agent")
        #: The server process, or the proxies of a client.
        self.companion = self._unit("server") if self.is_server else self._unit("connect", "proxies")
        self.units = (self.companion, self.agent)

    def __repr__(self) -> str:
        return self.name

    # -- its software

    def install(self, version: str) -> None:
        """Install a release, or for "" this checkout. Processes that start from now on run it."""
        source = release(version, self._fleet.directory)["PYTHONPATH"] if version else REPO / "src"
        new = self._installation.with_suffix(".new")
        new.symlink_to(source)
        new.rename(self._installation)

    def initialize(self, *flags: str) -> Done:
        """Run `rostra init`, and add the shortened timers to its configuration."""
        places = [f"-config-dir={self.config_dir}", f"-data-dir={self.data_dir}"]
        addresses = [f"-bind={self.address}", f"-client={self.address}"]
        done = self.rostra("init", f"-node={self.name}", *places, *addresses, *flags)
        assert done.status == 0, f"rostra init at {self.name}: {done.err}"
        settings = timers.SETTINGS | (timers.SERVER_SETTINGS if self.is_server else {})
        (self.config_dir / "timers.json").write_text(json.dumps(settings))
        (self.config_dir / "drawn.json").write_text(json.dumps(nested(self._fleet.settings)))
        (self.config_dir / "threads.hcl").write_text("proxy { envoy_threads = 1 }")
        return done

    def rostra(self, *words: str) -> Done:
        """Run a command on this host, with the management token."""
        return support.run([*inside(self.name), *ROSTRA, *words], env=self._fleet.processes.env | self.client_env())

    def client_env(self) -> dict[str, str]:
        return {
            "CONSUL_HTTP_ADDR": f"{self.address}:{HTTP}",
            "CONSUL_HTTP_TOKEN": self.token,
            "PYTHONPATH": f"{Path(timers.__file__).parent}:{self._installation}",
        }

    # -- its processes

    def start(self) -> None:
        for unit in self.units:
            unit.start()

    def kill(self) -> None:
        """Kill all units, and remove libfaketime's files, which would stop a later process with the same PID."""
        pids = self.tree()
        for unit in self.units[::-1]:
            unit.stop(signal.SIGKILL)
        for pid in pids:
            for path in Path("/dev/shm").glob(f"*faketime_*_{pid}"):
                path.unlink()

    def boot(self) -> None:
        self._boot_id.write_text(f"{uuid.uuid4()}\n")
        self.start()

    def tree(self) -> list[int]:
        return [pid for unit in self.units for pid in unit.tree()]

    def is_up(self) -> bool:
        return all(unit.ready.is_set() for unit in self.units)

    def put(self, path: str, body: object = None) -> Any:
        """Send a PUT request that must succeed, and return its JSON response, if any."""
        response = self.request("PUT", path, body)
        assert response.status == 200, f"PUT {path} at {self.name}: {response.status} {response.text[:200]}"
        return json.loads(response.body or "null")

    def close(self) -> None:
        for unit in self.units[::-1]:
            unit.close()
        self.name_server.close()
        self.log_pipe.close()
        run("umount", "--lazy", str(self.data_dir))

    def _unit(self, *words: str) -> Unit:
        name = f"the {words[-1]} of {self.name}"
        socket_path = self.config_dir.with_name(f"notify-{words[-1]}")
        return Unit(name, partial(self._spawn, words), socket_path, self._fleet.note)

    def _spawn(self, words: tuple[str, ...], unit_env: dict[str, str]) -> Process:
        env = self.env | unit_env | {"PYTHONPATH": self.client_env()["PYTHONPATH"]}
        argv = [*inside(self.name), "sh", "-ec", _WITH_BOOT_ID, self._boot_id, "env"]
        argv += [f"{name}={value}" for name, value in env.items()]
        popen = subprocess.Popen(
            [*argv, *ROSTRA, *words, f"-config-dir={self.config_dir}"],
            stdin=subprocess.DEVNULL,
            stdout=self.log_pipe.writer,
            stderr=subprocess.STDOUT,
            env=self._fleet.processes.env,
            start_new_session=True,
        )
        return Process(popen, self.log_pipe.path)


class Fleet(TortureCluster):
    """`hosts` are those of the primary, dc1. All run the release `version` at first, or for "" this checkout."""

    def __init__(self, processes: Processes, version: str, note: Callable[[str], None], settings: dict) -> None:
        assert INSIDE in os.environ, "a fleet needs private namespaces"
        self.processes = processes
        self.directory = processes.directory
        self.note = note
        #: By dotted key: further settings of every host.
        self.settings = settings
        self.network = Network([*SERVERS, *CLIENTS, SECONDARY])
        resolv_conf = self.directory / "resolv.conf"
        resolv_conf.write_text(f"nameserver {LOOPBACK}\n")
        run("mount", "--bind", str(resolv_conf), "/etc/resolv.conf")
        run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
        self.hosts = {name: FleetHost(self, name) for name in (*SERVERS, *CLIENTS)}
        self.secondary = FleetHost(self, SECONDARY)
        self.all_hosts: list[FleetHost] = [*self.hosts.values(), self.secondary]
        for host in self.all_hosts:
            host.install(version)
        self._operator_hosts = itertools.cycle(self.servers)

    def start(self) -> None:
        first = self.servers[0]
        in_parallel(self._bootstrap, [first, self.secondary])
        for host in self.hosts.values():
            host.token = first.token
        for server in self.servers[1:]:  # first, so that the clients' join tokens name all servers
            self.join(server)
        eventually("three servers vote", self.assert_three_healthy_voters, OPERATOR_S, every_s=0.5)
        in_parallel(lambda step: step(), [self._link, *(partial(self.join, client) for client in self.clients)])

    def join(self, host: FleetHost) -> None:
        role = "server" if host.is_server else "client"
        join_token = self.operate("join-token", "create", f"-role={role}", f"-node={host.name}").strip()
        eventually(f"{host.name} joins", lambda: host.initialize(f"-join={join_token}"), OPERATOR_S, every_s=1.0)
        host.start()

    def assert_three_healthy_voters(self) -> bool:
        servers = self.servers[0].get("/v1/operator/autopilot/health")["Servers"]
        voters = [server["Name"] for server in servers if server["Voter"] and server["Healthy"]]
        assert len(voters) == len(SERVERS), f"only {voters} are healthy voters"
        return True

    # -- the operator, who tries one server after the other

    def operate(self, *words: str) -> str:
        """Repeat a command until it succeeds, and return its output. Raises NotYet."""

        def attempt() -> Done:
            done = next(self._operator_hosts).rostra(*words)
            assert done.status == 0, done.err
            return done

        return eventually(f"rostra {' '.join(words)}", attempt, OPERATOR_S, every_s=1.0).out

    def write(self, method: str, path: str, body: object = None, *, also_done: str = "\0") -> Answer:
        """Repeat a request until it succeeds, or its error contains `also_done`. Raises NotYet."""

        def attempt() -> Answer:
            answer = next(self._operator_hosts).ask(method, path, body, timeout_s=12.0)
            assert answer.status == 200 or also_done in answer.text, f"{answer.status} {answer.text[:300]}"
            return answer

        return eventually(f"{method} {path}", attempt, OPERATOR_S, every_s=0.2)

    def read(self, path: str) -> Any:
        return json.loads(self.write("GET", path).body)

    def member_status(self, host: FleetHost) -> int | None:
        """Return Serf's code for the host's status, or None if it is not a member."""
        return next((row["Status"] for row in self.read("/v1/agent/members") if row["Name"] == host.name), None)

    def close(self) -> None:
        for host in self.all_hosts:
            host.close()
        self.network.close()
        run("umount", "--lazy", "/etc/resolv.conf", "/dev/shm")

    def _bootstrap(self, host: FleetHost) -> None:
        token_file = host.config_dir.with_name("management-token")
        recovery_key = host.config_dir.with_name("recovery.key")
        datacenter = "dc2" if host is self.secondary else "dc1"
        files = [f"-management-token-file={token_file}", f"-recovery-key={recovery_key}"]
        host.initialize(f"-datacenter={datacenter}", *files)
        host.token = token_file.read_text().strip()
        host.start()
        eventually(f"{host.name} leads", lambda: host.put("/v1/kv/up"), OPERATOR_S)

    def _link(self) -> None:
        link_token = max(re.findall(r"\S+", self.operate("link", "create", "dc2")), key=len)
        for words in (("establish", link_token), ("follow", "-force", "dc1")):
            done = self.secondary.rostra("link", *words)
            assert done.status == 0, f"rostra link {words[0]}: {done.err}"
        self.secondary.token = self.servers[0].token
        # The guide goes on to add nodes. Their join token brings the token with which agents resolve names of dc1.
        eventually("dc2 follows", lambda: self.secondary.get("/v1/acl/token/self"), OPERATOR_S, every_s=0.2)
        assert self.secondary.rostra("join-token", "create").status == 0


#: What a request to a host can raise, if it fails.
REQUEST_ERRORS = (OSError, http.client.HTTPException, AssertionError, ValueError)
