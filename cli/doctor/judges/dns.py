"""The tests of the agent's DNS server, the host's resolver and the recursors."""

from rostra.cli.doctor.facts import (
    Facts,
)
from rostra.cli.doctor.judges.verdict import NO_AGENT, Problem, Verdict, not_applicable


def dns(facts: Facts) -> Verdict:
    if not facts.dns:
        return not_applicable("DNS is disabled")
    if facts.agent is None:
        return NO_AGENT
    return [Problem(f"{where}: {why}") for where, why in facts.dns.items() if why]


def resolver(facts: Facts) -> Verdict:
    if facts.resolver is None:
        return not_applicable("this host's resolver is not set up to forward to the agent")
    return [Problem(facts.resolver)] if facts.resolver else []


def recursors(facts: Facts) -> Verdict:
    if not facts.recursors:
        return not_applicable("no recursors are configured")
    return [Problem(f"{where}: {why}") for where, why in facts.recursors.items() if why]
