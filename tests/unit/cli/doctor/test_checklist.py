"""The production checklist of SECURITY.md, as `rostra doctor` reports it."""

import re
from pathlib import Path

import pytest

from rostra.agent.config import load
from rostra.cli.doctor import startup
from rostra.cli.doctor.checklist import ITEMS
from rostra.cli.doctor.facts import Facts
from rostra.cli.doctor.findings import HEALTHY, TESTS, examine
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.secret import generate_secret

NAMES = {item.name for item in ITEMS}
ENCRYPT = "-encrypt=U5nMDtFY3HYnsmEwLDyg1p7ZMDPM3bRSS9BKpFwqdbU="
SAFE = 'acl { enabled = true default_policy = "deny" } token_dirs = "/run/secrets"'


def open_items(*settings, **facts):
    flags = ["-data-dir=/var/lib/rostra", "-bind=127.0.0.1", "-server", "-bootstrap"]
    config = load([*flags, *(f"-hcl={one}" for one in (SAFE, *settings))])
    findings = [one for one in examine(Facts(0, "", config=config, **facts)) if one.name in NAMES]
    assert {one.status for one in findings} == {HEALTHY}  # the exit status does not change
    return {one.name: one.found for one in findings if one.found}


def test_page_begins_with_a_short_list_that_names_the_tests():
    first_section = (Path(__file__).parents[4] / "SECURITY.md").read_text().split("\n## ")[1]
    heading, checklist, *_ = first_section.split("\n\n")
    assert heading == "Production checklist"
    assert len(checklist.splitlines()) <= 10
    named = {re.fullmatch(r"\d+\. .* \(`?([a-z -]+)`?\)", line)[1] for line in checklist.splitlines()}
    assert NAMES <= named - {"not tested"} <= {test.name for test in TESTS}


@pytest.mark.parametrize(
    ("name", "setting"),
    [
        ("default-deny", "acl { enabled = false }"),
        ("default-deny", 'acl { default_policy = "allow" }'),
        ("default-deny", 'default_intention_policy = "allow"'),
        ("plaintext", 'client_addr = "0.0.0.0"'),
        ("plaintext", 'ports { grpc = 8502 } addresses { grpc = "0.0.0.0" }'),
        ("rate-limits", 'ports { https = 8501 } addresses { https = "0.0.0.0" }'),
        ("dns-access", 'client_addr = "0.0.0.0"'),
        ("remote-code", "enable_script_checks = true"),
        ("remote-code", "disable_remote_exec = false"),
        ("remote-code", "proxy { escape_hatches = true }"),
        ("token-dirs", 'token_dirs = ""'),
    ],
)
def test_setting_in_the_remedy_closes_the_item(name, setting):
    remedy = re.search("Fix: .*set `(.*?)`", open_items(setting)[name])[1]
    assert name not in open_items(setting, remedy)


def test_items_outside_the_configuration_are_reported():
    assert open_items(trusts_secret=True, recovery_keys=("recovery.key",)).keys() == {"join-secret", "recovery-key"}


def test_closed_ports_and_unix_sockets_are_not_exposed():
    assert open_items('client_addr = "0.0.0.0" ports { dns = -1 } addresses { http = "unix:///run/a.sock" }') == {}


@pytest.mark.parametrize(
    ("flags", "is_admitted", "expected"), [([], True, False), ([ENCRYPT], True, True), ([ENCRYPT], False, False)]
)
def test_enrolled_node_trusts_only_a_secret_that_it_has(flags, is_admitted, expected, monkeypatch):
    monkeypatch.setattr(startup, "has_certificate", lambda _: True)
    monkeypatch.setattr(startup, "admits_by_secret", lambda _: is_admitted)
    monkeypatch.setattr(startup, "trusts_enrolment_ca", lambda _: False)
    assert startup.trusts_secret(load(["-data-dir=/var/lib/rostra", "-bind=127.0.0.1", *flags])) is expected


def test_node_that_was_killed_while_it_dropped_the_secret_no_longer_trusts_it(tmp_path):
    NodeIdentity.open(tmp_path, "s1", [generate_secret()])
    assert startup.trusts_enrolment_ca(tmp_path)

    (tmp_path / "tls" / "trust.json").write_text('{"format": 1, "anchors_pem": [], "enrolment": false}')

    assert not startup.trusts_enrolment_ca(tmp_path)
