"""`rostra migrate check`: a result for each key of a Consul configuration."""

import json

import pytest

from rostra.agent.config.ignored import IGNORED_BY_NAME
from rostra.agent.settings.table import SETTINGS

BASE = 'data_dir = "/x"\nbind_addr = "127.0.0.1"\nnode_name = "first"\n'
SECRET = "3c1d5e0a-7b52-4c1e-9d0f-6a8b2e4f7c91"


@pytest.fixture
def check(rostra_cli, tmp_path):
    def run(text, *flags):
        (tmp_path / "a.hcl").write_text(BASE)
        (tmp_path / "b.hcl").write_text(text)
        return rostra_cli("migrate", "check", *flags, str(tmp_path))

    return run


def test_each_key_gets_a_result_even_if_others_are_refused(check, tmp_path):
    text = f"""node_name = "second"
raft_protocol = 3
segment = "a"
acl {{ tokens {{ agent = "{SECRET}" }} }}
ports {{ htp = 1, dns = "x" }}
service {{ name = "web" }}
"""
    done = check(text, "-format=json")
    found = json.loads(done.out)
    assert [(one["Key"], one["Result"]) for one in found] == [
        ("data_dir", "applied"),
        ("bind_addr", "applied"),
        ("node_name", "overridden"),
        ("node_name", "applied"),
        ("raft_protocol", "ignored"),
        ("segment", "unsupported"),
        ("acl.tokens.agent", "applied"),
        ("ports.htp", "refused"),
        ("ports.dns", "refused"),
        ("service", "applied"),
    ]
    assert found[3]["Where"] == f"{tmp_path}/b.hcl:1:1"
    assert found[3]["Detail"] == SETTINGS["node_name"].help
    assert found[5]["Detail"] == IGNORED_BY_NAME["segment"].reason
    assert done.status == 2
    assert SECRET not in done.out


@pytest.mark.parametrize(
    ("text", "status", "summary"),
    [
        ('raft_protocol = 3\nreconnect_timeout_wan = "72h"', 0, "Rostra accepts these files: 3 applied, 2 ignored"),
        ('segment = "a"', 2, "Rostra accepts these files: 3 applied, 1 unsupported"),
        ('segment = "other"', 2, "Rostra accepts these files: 3 applied, 1 unsupported"),
        ('partition = "other"', 2, "Rostra does not start with these files: 3 applied, 1 refused"),
        ("bootstrap = true", 2, "Rostra does not start with these files: 3 applied, 1 refused"),
    ],
)
def test_the_summary_and_the_exit_status_say_whether_changes_are_needed(check, text, status, summary):
    done = check(text)
    assert done.status == status
    assert done.out.splitlines()[-1] == summary


def test_a_file_that_cannot_be_read_is_an_error(check, rostra_cli, tmp_path):
    done = check("ports {")
    assert done.status == 1
    assert done.out == ""
    assert "b.hcl:1:" in done.err
    assert rostra_cli("migrate", "check", str(tmp_path / "none.hcl")).status == 1
