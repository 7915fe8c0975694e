"""Real Patroni with PostgreSQL, from packages (see `.ci/install`). Under root, they run as the user `postgres`."""

import contextlib
import json
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from tests.support.processes import Process, Processes, descendants, free_port, run, send

PATRONI = shutil.which("patroni")
USER = "postgres"
TTL_S = 20  # the least that Patroni takes; its sessions have half of it


def _postgres_directory() -> Path | None:
    """Return the directory of PostgreSQL's programs. Debian has one per version, outside the PATH."""
    versions = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"), key=lambda p: float(p.parts[-3]))
    found = str(versions[-1]) if versions else shutil.which("postgres")
    return Path(found).parent if found else None


POSTGRES = _postgres_directory()
IS_ROOT = os.geteuid() == 0


class Node:
    """A PostgreSQL server and the Patroni beside it, which asks the agent of its host."""

    def __init__(self, processes: Processes, name: str, host: str, consul: dict[str, str]) -> None:
        """`consul` has the settings with which Patroni reaches the agent."""
        self.name = name
        self.host = host
        self.port = free_port(host)
        self.rest_port = free_port(host)
        self._processes = processes
        self.directory = processes.directory / f"postgres-{name}"
        self.directory.mkdir()
        self.directory.chmod(0o700)
        self._configuration = self.directory / "patroni.json"
        self._configuration.write_text(json.dumps(self._settings(consul, self.rest_port)))  # JSON is YAML
        self._as_user: list[str] = []
        if IS_ROOT:
            shutil.chown(self.directory, USER, USER)
            self._as_user = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups", "--"]
        self._patroni: Process | None = None

    def _settings(self, consul: dict[str, str], rest_port: int) -> dict[str, object]:
        return {
            "scope": "pg",
            "name": self.name,
            "restapi": {"listen": f"{self.host}:{rest_port}", "connect_address": f"{self.host}:{rest_port}"},
            "consul": {**consul, "register_service": True, "service_check_interval": "1s"},
            "bootstrap": {
                "dcs": {
                    "ttl": TTL_S,
                    "loop_wait": 1,
                    "retry_timeout": 9,
                    "primary_start_timeout": 0,  # who has lost its PostgreSQL gives the lock away at once
                    "synchronous_mode": True,  # nobody is promoted who lacks an acknowledged write
                    "postgresql": {"use_pg_rewind": True, "parameters": {"wal_log_hints": "on"}},
                },
                "initdb": [{"auth": "trust"}, {"encoding": "UTF8"}, {"locale": "C"}],
            },
            "postgresql": {
                "listen": f"{self.host}:{self.port}",
                "connect_address": f"{self.host}:{self.port}",
                "bin_dir": str(POSTGRES),
                "data_dir": str(self.directory / "data"),
                "pgpass": str(self.directory / "pgpass"),
                "authentication": {"superuser": {"username": USER}, "replication": {"username": "replicator"}},
                "pg_hba": ["local all all trust", "host all all all trust", "host replication all all trust"],
                "parameters": {"unix_socket_directories": "", "shared_buffers": "16MB", "max_connections": 20},
            },
        }

    def start(self) -> None:
        assert PATRONI
        argv: list[str | Path] = [*self._as_user, PATRONI, self._configuration]
        self._patroni = self._processes.start(argv, cwd=self.directory, env={"TMPDIR": str(self.directory)})

    @property
    def log(self) -> str:
        return self._patroni.log if self._patroni else "not started"

    def postgres(self) -> list[int]:
        """PostgreSQL's processes; they are no children of Patroni."""
        with contextlib.suppress(FileNotFoundError):
            postmaster = int((self.directory / "data" / "postmaster.pid").read_text().split()[0])
            return [postmaster, *descendants(postmaster)]
        return []

    def signal(self, number: int, pids: Sequence[int] = ()) -> None:
        """Send it to these, or to all of the node, at once."""
        for pid in pids or [*(self._patroni.tree() if self._patroni else []), *self.postgres()]:
            send(pid, number)

    def sql(self, statement: str) -> str:
        """Run SQL and return psql's unformatted output. Raises AssertionError on failure."""
        assert POSTGRES
        url = f"postgresql://{USER}@{self.host}:{self.port}/postgres?connect_timeout=3"
        done = run([POSTGRES / "psql", url, "--no-psqlrc", "-qAtc", statement])
        assert done.status == 0, done.err
        return done.out.strip()

    def leads(self) -> bool:
        return self.sql("select not pg_is_in_recovery()") == "t"
