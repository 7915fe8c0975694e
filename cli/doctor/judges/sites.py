"""The tests of links to other datacenters, and of a live migration from Consul."""

from collections.abc import Callable, Iterable, Sequence

from rostra.agent.config import Config
from rostra.cli.doctor import links
from rostra.cli.doctor.facts import (
    Facts,
    SiteStatus,
)
from rostra.cli.doctor.judges.verdict import NotRun, Problem, Verdict, no_api, not_applicable


def of_site(problems: Callable[[SiteStatus, Config], links.Found]) -> Callable[[Facts], Verdict]:
    """Turn a function of `links.py` into a test, which applies only to a site that has links or a primary."""

    def judge(facts: Facts) -> Verdict:
        if facts.api is None or facts.api.error or facts.config is None:
            return no_api(facts)
        if facts.api.site_skipped:
            return NotRun(facts.api.site_skipped)
        if facts.api.site is None or not links.is_federated(facts.api.site, facts.config):
            return not_applicable("this datacenter has no links")
        return [Problem(*found) for found in problems(facts.api.site, facts.config)]

    return judge


def migration(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.error:
        return no_api(facts)
    if facts.api.migration_skipped:
        return NotRun(facts.api.migration_skipped)
    if not facts.api.migration:
        return not_applicable("no live migration from Consul was found")
    return [Problem(found, "") for found in facts.api.migration_problems]


def site_notes(notes: Callable[[SiteStatus], Iterable[str]]) -> Callable[[Facts], Sequence[str]]:
    return lambda facts: list(notes(facts.api.site)) if facts.api and facts.api.site else []
