"""The tests of what the host's maintenance can break: nftables rules and loaded libraries."""

from rostra.cli.doctor.facts import (
    Facts,
)
from rostra.cli.doctor.judges.verdict import NAMED_MAX, Problem, Verdict, not_applicable

RESTORE = "as root, run `rostra connect redirect-traffic -restore`"


def redirect(facts: Facts) -> Verdict:
    if not facts.redirects:
        return not_applicable("no redirect to a transparent proxy is confirmed")
    if any(one.is_in_force is None for one in facts.redirects):
        return not_applicable("only root can list the nftables rules")
    return [
        Problem(f"the nftables rules of {one.table} are missing, so connections bypass the proxy and its intentions")
        for one in facts.redirects
        if not one.is_in_force
    ]


def redirect_notes(facts: Facts) -> list[str]:
    return [
        f"nothing would restore the rules of {one.table} after a firewall reload. Fix: {RESTORE}"
        for one in facts.redirects
        if one.is_in_force and not one.has_keeper
    ]


def firewall(facts: Facts) -> Verdict:
    if facts.has_firewall_rules is None:
        return not_applicable("this needs root, and an enabled rostra-firewall.service")
    if facts.has_firewall_rules:
        return []
    return [Problem("the rules of rostra-firewall.service are missing, so other hosts can reach the cluster's ports")]


def libraries(facts: Facts) -> Verdict:
    if facts.replaced_libraries is None:
        return not_applicable("this needs a data directory, and permission to inspect Rostra's processes")
    return []


def library_notes(facts: Facts) -> list[str]:
    """Name the units that are due for a restart. The Ansible play `restart` reads the first word."""
    fixes = {
        "rostra": "`systemctl restart rostra`",
        "rostra-server": "`systemctl restart rostra-server`, on one server at a time",
        "rostra-proxies": "`systemctl reload rostra-proxies` updates the proxies, and closes no connection. Only a"
        " restart updates their supervisor and clears this note: see docs/operate/host-maintenance.md",
    }
    return [
        f"{unit} was started before an update of {', '.join(names[:NAMED_MAX])}. Fix: {fixes[unit]}"
        for unit, names in (facts.replaced_libraries or {}).items()
    ]
