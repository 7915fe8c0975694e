"""The nftables rules that send connections to a transparent proxy.

Each proxy has its own table, for IPv4 and IPv6. New rules can be installed on trial, in case they lock the operator
out. Trial rules apply only while the nftables set `trial` is not empty, and the kernel expires that set's only element
after a minute. The previously confirmed rules, if any, then apply again. A lockout therefore ends even if no process is
running to undo it.
"""

import os
import re
import shutil
from collections.abc import Iterator
from ipaddress import ip_network
from typing import NamedTuple

from rostra.cli.errors import Failed

VIRTUAL_NETWORK = ip_network("240.0.0.0/4")
#: ssh, DNS, and the ports of Rostra and its sidecars.
LEFT_ALONE = ("22", "53", "8300-8301", "8500-8503", "8600", "21000-21255")


class Redirect(NamedTuple):
    """Validated settings for redirecting traffic to a transparent proxy.

    If set, `users` and `service_port` restrict redirection to those users and that port. The fields that start with
    `other_` list the users, ports and networks that are never redirected.
    """

    outbound_port: int
    inbound_port: int
    service_port: int
    users: list[str]
    other_users: list[str]
    other_inbound: list[str]
    other_outbound: list[str]
    other_networks: list[str]


def ruleset(how: Redirect, trial_s: int) -> str:
    """Return the rules as one nft transaction.

    If `trial_s` is 0, the rules replace all of the proxy's rules. Otherwise they apply for `trial_s` seconds, and
    replace only earlier trial rules.
    """
    table = table_of(how.outbound_port)
    of = f"inet {table}"
    lines = [] if trial_s else [removal(table)]
    lines += [f"add table {of}", f"add set {of} trial {{ type inet_proto; flags timeout; }}"]
    for v in (4, 6):
        lines += [f"add set {of} plain{v} {{ type ipv{v}_addr; flags dynamic, timeout; timeout 1d; size 4096; }}"]
    for hook, rules in (("output", _outbound(how)), ("prerouting", _inbound(how))):
        lines += [f"add chain {of} {hook} {{ type nat hook {hook} priority -100; }}"]
        lines += [f"add chain {of} {state}_{hook}" for state in ("trial", "confirmed")]
        choice = f"meta l4proto @trial goto trial_{hook}", f"meta l4proto tcp goto confirmed_{hook}"
        for chain, its in ((hook, choice), (f"{'trial' if trial_s else 'confirmed'}_{hook}", rules)):
            lines += [f"flush chain {of} {chain}", *(f"add rule {of} {chain} {rule}" for rule in its)]
    if trial_s:
        lines += [f"flush set {of} trial", f"add element {of} trial {{ tcp timeout {trial_s}s }}"]
    return "\n".join([*lines, ""])


def _outbound(how: Redirect) -> Iterator[str]:
    yield "fib daddr type local return"
    yield from (f"meta skuid {user} return" for user in how.other_users)
    yield from (f"tcp dport {ports} return" for ports in how.other_outbound)
    yield from (f"ip{'6' * (':' in network)} daddr {network} return" for network in how.other_networks)
    # A virtual IP always stands for its service, so redirect all its ports.
    user_match = f"meta skuid {{ {', '.join(how.users)} }} " * bool(how.users)
    yield f"{user_match}ip daddr {VIRTUAL_NETWORK} meta l4proto tcp redirect to :{how.outbound_port}"
    yield f"{user_match}tcp dport != {{ {', '.join(LEFT_ALONE)} }} redirect to :{how.outbound_port}"


def _inbound(how: Redirect) -> Iterator[str]:
    yield "fib daddr type != local return"
    yield from (f"tcp dport {ports} return" for ports in (how.inbound_port, *how.other_inbound))
    yield (
        f"tcp dport != {how.service_port} return"
        if how.service_port
        else f"tcp dport {{ {', '.join(LEFT_ALONE)} }} return"
    )
    yield from ("update @plain4 { ip saddr }", "update @plain6 { ip6 saddr }")
    yield f"meta l4proto tcp redirect to :{how.inbound_port}"


def table_of(outbound_port: int) -> str:
    return f"rostra_redirect_{outbound_port}"


def removal(table: str) -> str:
    return f"add table inet {table}\ndelete table inet {table}"


def settings_of(rules: str) -> Redirect | None:
    """Return the settings from which `ruleset` made these confirmed rules, or None if they were edited.

    Hosts store only the rules, so this must keep reading those of earlier releases.
    """

    def values(hook: str, pattern: str) -> list[str]:
        return re.findall(f"(?m) confirmed_{hook} {pattern}$", rules)

    def port(hook: str, pattern: str) -> int:
        return max(map(int, values(hook, pattern)), default=0)

    how = Redirect(
        port("output", r".* redirect to :(\d+)"),
        port("prerouting", r".* redirect to :(\d+)"),
        port("prerouting", r"tcp dport != (\d+) return"),
        "".join(values("output", r"meta skuid \{ (.*) \} ip daddr .*")).replace(",", "").split(),
        values("output", r"meta skuid (\S+) return"),
        values("prerouting", r"tcp dport (\d+(?:-\d+)?) return")[1:],
        values("output", r"tcp dport (\d+(?:-\d+)?) return"),
        values("output", r"ip6? daddr ([\da-f:.]+/\d+) return"),
    )
    return how if ruleset(how, 0) == rules else None


def nft_path() -> str:
    if not (found := shutil.which("nft", path=os.pathsep.join([*os.get_exec_path(), "/usr/sbin"]))):
        raise Failed("nft was not found: install the nftables package")
    return found
