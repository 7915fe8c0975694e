"""Finds the host's own NAT rules that lead to a port of a live migration, such as one from port 53 to 8600.

The kernel translates a connection's destination only once, so Rostra's redirect does not apply after such a rule.
"""

import ipaddress
import re
import shutil
import socket
from collections.abc import Iterator, Sequence

from rostra.cli.errors import Failed
from rostra.cli.firewall import migrate_redirect as network
from rostra.cli.output import warn
from rostra.runtime.migration.front import Port

#: Depending on its build, `nft` may not show the targets of iptables' rules, or may show these rules a second time.
_LISTINGS = (
    ("nft", "--terse", "--stateless", "list", "ruleset"),
    ("iptables-save",),
    ("ip6tables-save",),
    ("iptables-legacy-save",),
    ("ip6tables-legacy-save",),
)
_TARGET = re.compile(
    r"(?:\b(?:redirect|dnat|dnat ip6?) to|-j DNAT --to-destination|-j REDIRECT --to-ports)"
    r" (?P<address>\d+\.[\d.]+|\[[\da-f:]+\])?:?(?P<port>\d+)?(?!\S)"
)


def rules_to_consul(ports: Sequence[Port]) -> Iterator[str]:
    """Describe the rules whose clients still reach Consul although these ports are redirected."""
    for rule, port in _rules_to({port: port.of_consul for port in ports if port.front}):
        yield (
            f"{rule} bypasses Rostra's redirect, so its clients keep using Consul. Once the port is"
            f" redirected, change the rule's target to port {port.front}"
            + ("" if port.is_grpc else ", or keep the rule and run `rostra migrate own-ports`")
        )


def rules_to_front(ports: Sequence[Port]) -> Iterator[str]:
    """Describe the rules that depend on a front port, which is no longer needed."""
    for rule, port in _rules_to({port: port.front for port in ports if port.front}):
        yield f"{rule} leads to a port that will close: change its target to port {port.of_consul} now"


def _rules_to(numbers: dict[Port, int]) -> Iterator[tuple[str, Port]]:
    for where, rule in _rules():
        if target := _TARGET.search(rule):
            address = (target["address"] or "").strip("[]")
            for port, number in numbers.items():
                has_number = int(target["port"]) == number if target["port"] else f"dport {number} " in rule
                if has_number and _listens_on(port, address):
                    yield f"the rule `{rule}` in {where}", port
                    break


def _rules() -> Iterator[tuple[str, str]]:
    """Yield each line of the firewall with its place, except for Rostra's redirect."""
    for words in (words for words in _LISTINGS if shutil.which(words[0])):
        try:
            lines = network.run(*words).splitlines()
        except Failed as error:
            warn(f"cannot read the firewall, so look for rules that lead to Consul's ports yourself: {error}")
            continue
        where = words[0].removesuffix("-save")
        for line in lines:
            if line.startswith("table "):
                where = line.partition(" {")[0]
            elif where != f"table {network.TABLE}":
                yield where, line.strip()


def _listens_on(port: Port, address: str) -> bool:
    """Return whether a listener has this address. "" stands for any address of the host."""
    if not address or not ipaddress.ip_address(port.host).is_unspecified:
        return address in ("", port.host)
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError:  # it belongs to another host, or to a container
        return False
    return True
