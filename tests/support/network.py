"""Hosts on a bridge, with one network namespace each, and partitions between them.

Use this only inside private namespaces (`isolation.py` creates them): the bridge is in the caller's network, and
disappears with the last process. A partition is a set of pairs of bridge ports, so overlapping faults add up. Only IP
packets are dropped: an unreachable host is silent, and no connection is refused or closed.
"""

import os
import socket
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Iterable

from tests.support.isolation import in_namespace, inside

NETWORK = "10.79.0."
TABLE = """table bridge torture {
  set blocked { type ifname . ifname; }
  chain forward {
    type filter hook forward priority 0
    ether type ip iifname . oifname @blocked drop
  }
}
"""

Pairs = frozenset[tuple[str, str]]


def run(*argv: str, stdin: str = "") -> str:
    done = subprocess.run(argv, input=stdin, text=True, capture_output=True, timeout=20, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(argv)}: {done.stderr.strip()}")
    return done.stdout


class Network:
    """`hosts` on one bridge. Addresses are NETWORK + 11, 12, …"""

    def __init__(self, hosts: Iterable[str]) -> None:
        self.addresses = {host: f"{NETWORK}{11 + i}" for i, host in enumerate(hosts)}
        self._blocked: Counter[tuple[str, str]] = Counter()
        self._fds: dict[str, int] = {}
        self._lock = threading.Lock()
        run("ip", "link", "set", "lo", "up")
        run("ip", "link", "add", "br0", "type", "bridge")
        run("ip", "link", "set", "br0", "up")
        for host, address in self.addresses.items():
            run("ip", "netns", "add", host)
            run("ip", "link", "add", port_of(host), "type", "veth", "peer", "name", "eth0", "netns", host)
            run("ip", "link", "set", port_of(host), "master", "br0", "up")
            run("ip", "-n", host, "addr", "add", f"{address}/24", "dev", "eth0")
            run("ip", "-n", host, "link", "set", "eth0", "up")
            run("ip", "-n", host, "link", "set", "lo", "up")
            self._fds[host] = os.open(f"/run/netns/{host}", os.O_RDONLY | os.O_CLOEXEC)
        run("nft", "-f", "-", stdin=TABLE)

    def close(self) -> None:
        for host, fd in self._fds.items():
            os.close(fd)
            # The kernel removes a namespace's devices in the background, too late for a network with the same names.
            run("ip", "link", "del", port_of(host))
            run("ip", "netns", "del", host)
        run("nft", "delete table bridge torture")
        run("ip", "link", "del", "br0")

    def fd(self, host: str) -> int:
        return self._fds[host]

    def socket_of(self, host: str) -> socket.socket:
        """Create a TCP socket in a host's namespace. A socket stays in the namespace in which it was created."""
        return in_namespace(host, socket.socket)

    # -- faults

    def block(self, pairs: Pairs) -> None:
        """Block the traffic from the first host of each pair to the second."""
        self._change(lambda: self._blocked.update(pairs))

    def unblock(self, pairs: Pairs) -> None:
        self._change(lambda: self._blocked.subtract(pairs))

    def _change(self, change: Callable[[], None]) -> None:
        with self._lock:
            before = +self._blocked
            change()
            after = +self._blocked
            lines = [f"add element bridge torture blocked {{ {_element(p)} }}" for p in after if p not in before]
            lines += [f"delete element bridge torture blocked {{ {_element(p)} }}" for p in before if p not in after]
            if lines:
                run("nft", "-f", "-", stdin="\n".join(lines) + "\n")

    def nft(self, host: str, commands: str) -> str:
        """Run nftables commands on a host, and return their output."""
        return run(*inside(host), "nft", "-f", "-", stdin=commands + "\n")

    def unplug(self, host: str) -> None:
        run("ip", "link", "set", port_of(host), "down")

    def plug(self, host: str) -> None:
        run("ip", "link", "set", port_of(host), "up")


def port_of(host: str) -> str:
    return f"p-{host}"


def _element(pair: tuple[str, str]) -> str:
    return f'"{port_of(pair[0])}" . "{port_of(pair[1])}"'


def between(some: Iterable[str], others: Iterable[str]) -> Pairs:
    """Return the pairs for both directions."""
    return one_way(some, others) | one_way(others, some)


def one_way(senders: Iterable[str], receivers: Iterable[str]) -> Pairs:
    receivers = list(receivers)
    return frozenset((a, b) for a in senders for b in receivers)
