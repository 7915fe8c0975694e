"""`rostra validate` and the agent get the same files, and must agree on whether a new node starts with them."""

import base64
import json
import random

import pytest

from rostra.runtime.tls.secret import generate_secret
from tests.support.processes import ROSTRA, Ports, eventually, new_host

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

SECRETS = [generate_secret() for _ in range(3)]
#: Usable and unusable values. None of them makes the agent contact another host.
VALUES = {
    "encrypt": [
        SECRETS[0],
        ",".join(SECRETS[:2]),
        ",".join(SECRETS),
        base64.b64encode(b"a passphrase with 32 characters.").decode(),
        base64.b64encode(b"short").decode(),
        "not base64!",
    ],
    "join_token": ["", "pasted-wrongly", "rostra-link-abc"],
    "node_name": ["n1", "n 1", "n" * 300],
    "node_id": ["8c0f1a52-3b8e-4c0e-9a57-0d4f6f1c2b3a", "12"],
    "datacenter": ["east", "east.1"],
    "domain": ["example.", "a..b"],
    "log_level": ["info", "loud"],
    "max_feature_level": [11, 10, 99],
    "node_networks": [["127.0.0.0/8"], ["127.0.0.0/33"]],
    "node_meta": [{"rack": "1"}, {"consul-rack": "1"}],
    "acl": [{"enabled": True, "tokens": {"initial_management": "text"}}, {"default_policy": "maybe"}],
    "dns_config": [{"service_ttl": {"*": "5s"}}, {"node_ttl": "-1s"}],
    "service": [{"name": "web", "port": 80}, {"name": "web", "check": {"tcp": "127.0.0.1:1"}}, {"port": 80}],
    "cert_file": ["/nonexistent/cert.pem"],
    "performance": [{"raft_multiplier": 2}, {"raft_multiplier": 11}],
}


@pytest.mark.parametrize("seed", range(2))
def test_validate_accepts_exactly_the_files_with_which_the_agent_starts(processes, seed):
    chance = random.Random(seed)
    choices = [(key, value) for key, values in VALUES.items() for value in values][seed::2]
    verdicts = set()
    for number, (key, value) in enumerate(choices):
        other = chance.choice([*VALUES])
        host = new_host()
        ports = Ports.free(host)
        config = {
            "data_dir": str(processes.directory / f"data-{number}"),
            "bind_addr": host,
            "client_addr": host,
            "ports": {"http": ports.http, "dns": -1, "grpc": -1, "server": ports.server, "serf_lan": ports.serf},
            **chance.choice([{}, {"server": True, "bootstrap": True}]),
            other: VALUES[other][0],
            key: value,
        }
        file = processes.directory / f"{number}.json"
        file.write_text(json.dumps(config))
        validated = processes.rostra("validate", str(file))
        agent = processes.start([*ROSTRA, "agent", f"-config-file={file}"])
        eventually("it starts or exits", lambda a=agent: a.popen.poll() is not None or "agent is running" in a.log, 30)
        has_started = agent.popen.poll() is None
        assert (validated.status == 0) == has_started, (config, validated.err, agent.log)
        verdicts.add(has_started)
        agent.kill_tree()
    assert verdicts == {True, False}


@pytest.mark.parametrize(
    ("settings", "obstacle"),
    [({"bind_addr": "192.0.2.1"}, "not an address of this host"), ({"retry_join": ["192.0.2.1"]}, "no cluster secret")],
)
def test_what_another_host_or_a_flag_may_supply_is_a_warning(processes, settings, obstacle):
    file = processes.directory / "agent.json"
    file.write_text(json.dumps({"data_dir": str(processes.directory / "data"), "bind_addr": "127.0.0.1", **settings}))
    validated = processes.rostra("validate", str(file))
    assert validated.status == 0
    assert obstacle in validated.err
    assert not (processes.directory / "data").exists()
