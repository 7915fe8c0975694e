"""Several datacenters in network namespaces: one bridge per site, joined by a wide area network with a delay.

The delay comes from Debian's `vde-switch` and `vde-wirefilter`, because not every kernel has netem. Use this only
inside private namespaces (`isolation.py`). A site's name works in `Network.block` like a host's, for the whole site.
"""

import json
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support.network import Network, port_of, run
from tests.support.processes import ROSTRA, Processes, eventually
from tests.torture.hosts import Host, TortureCluster

#: The secret of the management token, which every agent also uses as its default and replication token.
MANAGEMENT = "7d3f0c1e-5b0a-4c58-9a54-1f6f1d0e6a01"
ENCRYPT = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
PRIMARY = "dc1"


def missing_tools() -> str:
    """Return what must be installed for a delay, or ""."""
    is_installed = shutil.which("vde_switch") and shutil.which("wirefilter")
    return "" if is_installed else "no delay line: install vde-switch and vde-wirefilter"


class Wan(Network):
    """The hosts of `sites`, by datacenter. The round trip between any two sites is `round_trip_ms`."""

    def __init__(self, processes: Processes, sites: Mapping[str, Sequence[str]], round_trip_ms: float) -> None:
        super().__init__(host for hosts in sites.values() for host in hosts)
        self._sites = list(sites)
        self._filters = []
        for site, hosts in sites.items():
            bridge = f"br-{site}"
            inner = f"t-{site}"
            outer = port_of(site)
            run("ip", "link", "add", bridge, "up", "type", "bridge")
            for tap, master in ((inner, bridge), (outer, "br0")):
                run("ip", "tuntap", "add", tap, "mode", "tap")
                run("ip", "link", "set", tap, "master", master, "up")
            for host in hosts:
                run("ip", "link", "set", port_of(host), "master", bridge)
            hub = processes.directory / f"hub-{site}"
            self._start(["vde_switch", "--hub", "--tap", inner, "--sock", str(hub)])
            eventually(f"the hub of {site} listens", (hub / "ctl").exists)
            # A packet passes the filters of both sites in each direction.
            self._start(["wirefilter", "-v", f"{hub}:tap://{outer}", "-d", f"{round_trip_ms / 4:g}"])

    def _start(self, argv: list[str]) -> None:
        """Start a program that ends when its standard input closes."""
        quiet = subprocess.DEVNULL
        self._filters.append(subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=quiet, stderr=quiet))

    def refuse_inbound(self, site: str, *, except_port: int = 0) -> None:
        """Drop every attempt to open a TCP connection from another site to this one, as a firewall or NAT does."""
        rule = f'oifname "{port_of(site)}" tcp dport != {except_port} tcp flags & (syn | ack) == syn drop'
        run("nft", f"add rule bridge torture forward {rule}")

    def bytes_crossed(self, site: str) -> int:
        """Return the bytes that have entered and left a site so far, including all headers."""
        shown = subprocess.run(["ip", "-j", "-s", "link", "show", port_of(site)], capture_output=True, check=True)
        counters = json.loads(shown.stdout)[0]["stats64"]
        return counters["rx"]["bytes"] + counters["tx"]["bytes"]

    def close(self) -> None:
        for process in reversed(self._filters):
            process.kill()
            process.communicate()
        for site in self._sites:
            for device in (f"t-{site}", port_of(site), f"br-{site}"):
                run("ip", "link", "del", device)
        super().close()


class Site(TortureCluster):
    """One datacenter with ACLs, which follows PRIMARY. Its configuration suits both Rostra and Consul.

    A host is a server if its name, such as `dc1-s1`, has an `s` after the hyphen. `join_wan` are the primary's hosts.
    """

    def __init__(
        self,
        processes: Processes,
        wan: Wan,
        name: str,
        hosts: Sequence[str],
        join_wan: Sequence[str],
        program: Sequence[str] = ROSTRA,
    ) -> None:
        self.processes = processes
        self.network = wan
        self.name = name
        self.program = program
        self.directory = Path(processes.directory) / name
        self.directory.mkdir()
        self.hosts = {host: Host(self, host, wan.addresses[host], "-s" in host, None) for host in hosts}
        self._join_wan = [wan.addresses[host] for host in join_wan if name != PRIMARY]

    def config(self, host: Host) -> dict[str, object]:
        tokens = dict.fromkeys(("default", "agent"), MANAGEMENT)
        config = {
            "node_name": host.name,
            "datacenter": self.name,
            "primary_datacenter": PRIMARY,
            "data_dir": str(host.data_dir),
            "bind_addr": host.address,
            "client_addr": host.address,
            "encrypt": ENCRYPT,
            "retry_join": [server.address for server in self.servers],
            "retry_interval": "1s",
            "disable_update_check": True,
            "limits": {"http_max_conns_per_client": 4096},
            "acl": {"enabled": True, "default_policy": "deny", "enable_token_replication": True, "tokens": tokens},
        }
        if host.is_server:
            config |= {"server": True, "bootstrap_expect": len(self.servers)}
            config |= {"retry_join_wan": self._join_wan, "retry_interval_wan": "1s"}
            tokens["master" if self.name == PRIMARY else "replication"] = MANAGEMENT
        return config

    def flags(self, host: Host) -> list[str]:
        path = self.directory / f"{host.name}.json"
        path.write_text(json.dumps(self.config(host)))
        return [f"-config-file={path}"]

    def close(self) -> None:
        for host in self.hosts.values():
            host.kill()
