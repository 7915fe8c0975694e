"""`rostra reload`, `leave`, `join`, `keyring` and `operator usage`: what they ask and print, as Consul does."""

from typing import Any

import pytest

USAGE = {
    "Services": 2,
    "ServiceInstances": 3,
    "ConnectServiceInstances": {"connect-native": 0, "connect-proxy": 1},
    "BillableServiceInstances": 2,
    "Nodes": 1,
}


def test_a_reload_says_what_needs_a_restart_and_why_it_failed(rostra_cli: Any, agent: Any) -> None:
    agent.on("PUT", "/v1/agent/reload", b"")
    assert rostra_cli("reload") == (0, "Configuration reload triggered\n", "")
    agent.headers = {"X-Rostra-Warning": "ports.http (needs a restart) was ignored"}
    assert rostra_cli("reload").err == "ports.http (needs a restart) was ignored\n"
    agent.on("PUT", "/v1/agent/reload", b"a.hcl:1:1: foo: unknown configuration key", 500)
    assert rostra_cli("reload") == (
        1,
        "",
        "Error reloading: Unexpected response code: 500 (a.hcl:1:1: foo: unknown configuration key)\n",
    )


def test_leave_succeeds_or_reports_the_error(rostra_cli: Any, agent: Any) -> None:
    agent.on("PUT", "/v1/agent/leave", b"")
    assert rostra_cli("leave") == (0, "Graceful leave complete\n", "")
    agent.on("PUT", "/v1/agent/leave", b"it is needed", 409)
    assert rostra_cli("leave") == (1, "", "Error leaving: Unexpected response code: 409 (it is needed)\n")


def test_a_join_works_if_one_address_does(rostra_cli: Any, agent: Any) -> None:
    agent.on("PUT", "/v1/agent/join/a", b"")
    agent.on("PUT", "/v1/agent/join/b", b"Failed to join b: refused", 500)
    done = rostra_cli("join", "a", "b", "a")
    assert done.status == 0
    assert done.out == "Successfully joined cluster by contacting 2 nodes.\n"
    assert done.err == "Error joining address 'b': Unexpected response code: 500 (Failed to join b: refused)\n"
    refused = rostra_cli("join", "-wan", "b")
    assert refused.status == 1
    assert refused.err.splitlines()[-1] == "Failed to join any nodes."
    assert agent.asked[-1].query == {"wan": "1"}
    assert rostra_cli("join") == (1, "", "At least one address to join must be specified.\n")


@pytest.mark.parametrize(
    ("flag", "method", "body", "said"),
    [
        ("-list", "GET", b"", "Gathering installed encryption keys..."),
        ("-install=x", "POST", b'{"Key": "x"}', "Installing new gossip encryption key..."),
        ("-use=x", "PUT", b'{"Key": "x"}', "Changing primary gossip encryption key..."),
        ("-remove=x", "DELETE", b'{"Key": "x"}', "Removing gossip encryption key..."),
    ],
)
def test_keyring_reports_that_there_are_no_gossip_keys(
    flag: str, method: str, body: bytes, said: str, rostra_cli: Any, agent: Any
) -> None:
    agent.on(method, "/v1/operator/keyring", b"Keyring is empty", 500)
    done = rostra_cli("keyring", flag, "-relay-factor=2")
    assert done.status == 1
    assert done.out == f"==> {said}\n"
    assert done.err.startswith("error: Unexpected response code: 500 (Keyring is empty)\nNodes use TLS, not gossip")
    assert agent.asked[-1].body == body
    assert agent.asked[-1].query == {"relay-factor": "2"}


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ([], "Give one of -list, -install, -use and -remove"),
        (["-list", "-use=x"], "Only a single action is allowed"),
        (["-list", "-relay-factor=9"], "Error parsing relay factor: Relay factor must be in range: [0, 5]"),
        (["-use=x", "-local-only"], "Error validating local-only: local-only can only be set for list requests"),
    ],
)
def test_invalid_keyring_flags_send_no_request(flags: list[str], said: str, rostra_cli: Any, agent: Any) -> None:
    assert rostra_cli("keyring", *flags) == (1, "", f"{said}\n")
    assert agent.asked == []


def test_usage_has_consuls_tables(rostra_cli: Any, agent: Any) -> None:
    agent.on("GET", "/v1/operator/usage", {"Usage": {"dc1": USAGE}})
    assert rostra_cli("operator", "usage", "instances").out == (
        "Billable Service Instances Total: 2\n"
        "dc1 Billable Service Instances: 2\n"
        "\nBillable Services\nServices  Service instances\n2         2\n"
        "\nNodes\nDatacenter  Count\ndc1         1\n"
        "\nConnect Services\nType            Service instances\nconnect-native  0\nconnect-proxy   1\n"
    )
    billable = rostra_cli("operator", "usage", "instances", "-billable", "-all-datacenters").out
    assert billable.endswith("Billable Services\nDatacenter  Services  Service instances\ndc1         2         2\n")
    assert agent.asked[-1].query == {"global": "1"}
