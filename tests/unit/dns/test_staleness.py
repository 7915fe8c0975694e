"""DNS does not answer from data that is older than the configured limit."""

from typing import Any

import pytest

from rostra.dns.resolver import Forward

NAMES = [("web.service.consul", "A"), ("n1.node.consul", "A"), ("1.0.0.10.in-addr.arpa", "PTR")]


@pytest.mark.parametrize(("name", "qtype"), NAMES)
def test_cached_answer_ends_at_the_limit_and_returns_with_the_servers(
    web: Any, asking: Any, name: str, qtype: str
) -> None:
    asker = asking(web, stale_s_max=10.0)
    for age_s, rcode in ((0.0, "NOERROR"), (9.0, "NOERROR"), (11.0, "SERVFAIL"), (0.0, "NOERROR")):
        web.age_s = age_s
        asker.resolver.tick()
        assert {asker.rcode(name, qtype) for _ in range(40)} == {rcode}
        assert not (rcode == "SERVFAIL" and asker.resolver.fast_path)


def test_old_data_does_not_prove_that_a_name_is_missing(web: Any, asking: Any) -> None:
    web.age_s = 11.0
    assert asking(web, stale_s_max=10.0).rcode("none.service.consul") == "SERVFAIL"


def test_limit_spares_the_names_that_need_no_catalog(web: Any, asking: Any) -> None:
    web.age_s = 11.0
    asker = asking(web, stale_s_max=10.0, recursors=("192.0.2.1",))
    assert asker.answers("0a000001.addr.dc1.consul") == ["10.0.0.1"]
    assert isinstance(asker.ask("example.com"), Forward)
    assert isinstance(asker.ask("99.0.0.10.in-addr.arpa", "PTR"), Forward)


def test_data_of_any_age_answers_by_default(web: Any, asking: Any) -> None:
    web.age_s = 30 * 86400.0
    assert asking(web).answers("web.service.consul") == ["10.0.0.1", "10.1.1.2"]
