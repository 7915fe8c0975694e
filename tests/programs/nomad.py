"""A Nomad server and a Nomad client that use the site's agent over TLS, and builders for their jobs."""

import sys
from pathlib import Path
from typing import Any

from tests.programs.isolation import HOST
from tests.programs.site import PREFIX, WAIT_S, Client, Site, grant
from tests.support.processes import Process, eventually, free_port

NOMAD = PREFIX / "bin" / "nomad"
ENVOY = Path(sys.executable).with_name("envoy")
CNI_PLUGINS = "/usr/lib/cni"
IPTABLES = "/usr/sbin/iptables-legacy"
SECOND = 10**9
AUTH_METHOD = "nomad-workloads"

#: The client gets its own mounts and process IDs, so its tasks, mounts and network state disappear with it.
#: It sees no cgroups, because it would create its own in the machine's hierarchy and leave them there.
CONTAINED = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-ec"]
PREPARE = """
mount -t tmpfs tmpfs /run
mkdir -p /var/lib/cni
mount -t tmpfs tmpfs /var/lib/cni
if mountpoint -q /sys/fs/cgroup; then umount --lazy /sys/fs/cgroup; fi
"$@" &
wait
"""


class Nomad:
    def __init__(self, site: Site) -> None:
        self._site = site
        rules = {"agent_prefix": grant("read"), "node_prefix": grant("write"), "service_prefix": grant("write")}
        identity = {"aud": ["consul.io"], "ttl": "1h"}

        server = self._config("server", site.token(rules | {"acl": "write", "mesh": "write"}))
        server["server"] = {"enabled": True, "bootstrap_expect": 1, "heartbeat_grace": "10m"}
        server["consul"] |= {"service_identity": identity, "task_identity": identity}
        site.start([NOMAD, "agent", f"-config={site.write('nomad-server.json', server)}"])
        self.api = Client(server["ports"]["http"])
        keys = "/.well-known/jwks.json"
        eventually("Nomad has a signing key", lambda: self.api.request("GET", keys).json()["keys"], WAIT_S)
        eventually("the Nomad server is in the catalog", lambda: site.passing("nomad", "rpc"), WAIT_S)
        consul = {
            "CONSUL_HTTP_ADDR": f"https://{site.address}",
            "CONSUL_CACERT": site.ca_file,
            "CONSUL_HTTP_TOKEN": site.management_token,
        }
        site.run(NOMAD, "setup", "consul", "-y", f"-jwks-url=http://{HOST}:{self.api.port}{keys}", env=consul)

        self._client = self._start_client(site.token(rules))
        eventually("the Nomad client is ready", lambda: self.api.get("nodes")[0]["Status"] == "ready", WAIT_S)

    def _config(self, name: str, token: str) -> dict[str, Any]:
        site = self._site
        return {
            "name": name,
            "data_dir": str(site.directory / f"nomad-{name}"),
            "bind_addr": HOST,
            "ports": {kind: free_port(HOST) for kind in ("http", "rpc", "serf")},
            "disable_update_check": True,
            "consul": {
                "address": site.address,
                "grpc_address": f"{HOST}:{site.grpc_tls_port}",
                "ssl": True,
                "ca_file": site.ca_file,
                "grpc_ca_file": site.ca_file,
                "token": token,
                "timeout": "60s",
            },
        }

    def _start_client(self, token: str) -> Process:
        """Start a client that is given no server address: it must find the server in the catalog."""
        site = self._site
        config = self._config("client", token) | client_config("host0")
        commands = client_commands(site.directory)
        argv = [*CONTAINED, PREPARE, "sh", NOMAD, "agent", f"-config={site.write('nomad-client.json', config)}"]
        return site.start(argv, env={"PATH": f"{commands}:{site.processes.env['PATH']}"})

    def node(self) -> dict[str, Any]:
        return self.api.get(f"node/{self.api.get('nodes')[0]['ID']}")

    def submit(self, job: str, **group: Any) -> None:
        """Create or update a job with one task group."""
        restart = {"Attempts": 10, "Delay": SECOND, "Interval": 600 * SECOND, "Mode": "delay"}
        self.api.put("jobs", {"Job": {"ID": job, "TaskGroups": [{"Name": job, "RestartPolicy": restart, **group}]}})

    def purge(self, job: str) -> None:
        self.api.call("DELETE", f"job/{job}?purge=true")

    def allocation(self, job: str) -> str:
        """The ID of the job's running allocation. Raises AssertionError with the tasks' events if there is none."""
        allocations = self.api.get(f"job/{job}/allocations")
        running = [one["ID"] for one in allocations if one["ClientStatus"] == "running"]
        tasks = [task for one in allocations for task in (one["TaskStates"] or {}).values()]
        assert running, [event["DisplayMessage"] for task in tasks for event in task["Events"] or []]
        return running[0]

    def read(self, job: str, path: str) -> str:
        """A file in the directory of the job's allocation."""
        return (self._client_root / "run/nomad/alloc" / self.allocation(job) / path).read_text()

    def fetch_inside(self, job: str, port: int) -> str:
        """The page at a loopback port in the job's bridge network; empty if the connection fails or is closed."""
        network = self._client_root / "run/netns" / self.allocation(job)
        curl = f"curl --silent --max-time 20 http://127.0.0.1:{port}/ || true"
        return self._site.run("nsenter", f"--net={network}", "sh", "-c", curl).out

    @property
    def _client_root(self) -> Path:
        return Path(f"/proc/{self._client.pid}/root")


def client_config(interface: str) -> dict[str, Any]:
    """Return the settings of a client that runs with `CONTAINED`."""
    config: dict[str, Any] = {"data_dir": "/run/nomad"}  # short, because it holds Unix sockets
    config["plugin"] = {"raw_exec": {"config": {"enabled": True}}}
    config["client"] = {
        "enabled": True,
        "network_interface": interface,
        "cni_path": CNI_PLUGINS,
        "cpu_total_compute": 10_000,
        "memory_total_mb": 10_000,
        "min_dynamic_port": 12_000,  # below the range of `free_port`
        "max_dynamic_port": 19_000,
        "options": {
            "driver.allowlist": "raw_exec",
            "fingerprint.denylist": "env_aws,env_azure,env_digitalocean,env_gce,vault",
        },
    }
    return config


def client_commands(directory: Path) -> Path:
    """Create a directory for a client's PATH, with iptables and with Rostra as `consul`."""
    commands = directory / "commands"
    commands.mkdir()
    (commands / "consul").symlink_to(Path(sys.executable).with_name("rostra"))
    (commands / "iptables").symlink_to(IPTABLES)
    (commands / "ip6tables").symlink_to(IPTABLES.replace("iptables", "ip6tables"))
    return commands


def task(*argv: str, **more: Any) -> dict[str, Any]:
    return {
        "Name": "app",
        "Driver": "raw_exec",
        "Config": {"command": argv[0], "args": argv[1:]},
        "Resources": {"CPU": 50, "MemoryMB": 300},
        **more,
    }


def envoy_task() -> dict[str, Any]:
    """Envoy as a plain process, in place of Nomad's default Docker image."""
    flags = "--config-path ${NOMAD_SECRETS_DIR}/envoy_bootstrap.json --disable-hot-restart --concurrency 1"
    # The bootstrap names the agent's socket as alloc/tmp/..., relative to the root of a container.
    found = task("/bin/sh", "-c", f"cd ${{NOMAD_ALLOC_DIR}}/.. && exec {ENVOY} {flags}")
    del found["Name"]
    return found
