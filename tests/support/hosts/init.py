"""Hosts that form a cluster with `rostra init` and join tokens."""

import os
from dataclasses import dataclass
from pathlib import Path

from tests.support.processes import ROSTRA, Done, Ports, Process, Processes, dig_short, new_host, run

PORTS = Ports.free("127.0.0.1")


@dataclass
class Host:
    """A host of its own, as far as an agent can tell."""

    processes: Processes
    name: str
    address: str
    directory: Path

    @classmethod
    def new(cls, processes: Processes, name: str) -> Host:
        host = cls(processes, name, new_host(), processes.directory / name)
        (host.directory / "config").mkdir(parents=True)
        ports = f"http = {PORTS.http} dns = {PORTS.dns} server = {PORTS.server} serf_lan = {PORTS.serf}"
        (host.directory / "config" / "ports.hcl").write_text(
            f'client_addr = "{host.address}"\nports {{ {ports.replace(" d", ", d").replace(" s", ", s")} }}\n'
        )
        return host

    def rostra(self, *words: str, token: str = "", stdin: str = "") -> Done:
        env = {**os.environ, "CONSUL_HTTP_ADDR": f"{self.address}:{PORTS.http}", "CONSUL_HTTP_TOKEN": token}
        env["XDG_STATE_HOME"] = str(self.directory)
        return run([*ROSTRA, *words], env=env, stdin=stdin.encode(), timeout_s=40)

    def init(self, *words: str, stdin: str = "") -> Done:
        places = (f"-config-dir={self.directory}/config", f"-data-dir={self.directory}/data")
        return self.rostra("init", f"-node={self.name}", f"-bind={self.address}", *places, *words, stdin=stdin)

    def finds(self, *nodes: str) -> bool:
        """Whether whoever asks the agent over DNS learns their addresses."""
        return all(dig_short(self.address, PORTS.dns, f"{node}.node.consul") for node in nodes)

    def start(self) -> Process:
        env = {"XDG_STATE_HOME": str(self.directory)}
        return self.processes.start([*ROSTRA, "agent", f"-config-dir={self.directory}/config"], env=env)


@dataclass
class Founded:
    server: Host
    management: str
    invitation: str

    def new_token(self, *flags: str) -> str:
        done = self.server.rostra("join-token", "create", *flags, token=self.management)
        assert done.status == 0, done.err
        return done.out.strip()

    def members(self) -> dict[str, str]:
        """Their roles, by name."""
        done = self.server.rostra("members", token=self.management)
        rows = [line.split() for line in done.out.splitlines()[1:]]
        return {row[0]: row[3] for row in rows if row[2] == "alive"}
