"""Migration from a real Consul 1.8 to a Rostra cluster with ACLs: nothing is lost, and both keep serving."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.acl.default_deny import CLOSED, MANAGEMENT
from tests.support.migration.dataset import INTENTIONS, KEYS, LISTS, POLICIES, clients, seed, seen
from tests.support.migration.sides import ACLS, FIRST, Ask, Sides, asking, secret
from tests.support.processes import HealthPage, Processes, eventually
from tests.support.real_consul import needs_consul, running_consul

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_consul]


@pytest.fixture(scope="module")
def sides(module_processes: Processes, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sides]:
    """Both on one host: the agents have the same name."""
    directory = tmp_path_factory.mktemp("migrate")
    (directory / "ours").mkdir()
    (directory / "ours/rostra.json").write_text(json.dumps({"data_dir": str(directory / "data")}))
    agent = module_processes.agent("o", "-server", "-bootstrap", CLOSED, f"-config-dir={directory / 'ours'}")
    rostra = asking(agent.host, agent.ports.http, MANAGEMENT)
    eventually("our agent is registered", lambda: rostra("GET", "/v1/health/node/o"), 20)
    (directory / "token").write_text(FIRST)
    with running_consul(ACLS, f"-data-dir={directory / 'consul'}", token=FIRST) as (host, port):
        consul = asking(host, port, FIRST)
        seed(consul)
        source = [f"-from={host}:{port}", f"-from-token-file={directory / 'token'}"]
        yield Sides(consul, rostra, agent, source, directory / "ours")


def test_migration_copies_everything_while_both_sides_serve(sides: Sides) -> None:
    assert {one["Written"] for one in sides.copy("-preview").values()} == {0}
    with clients(sides.consul, sides.rostra) as counts:
        told = sides.copy()
        assert {name: (one["Consul"], len(one["Differ"])) for name, one in told.items()} == {
            "policies": (POLICIES, 0),
            "roles": (POLICIES, 0),
            "auth methods": (1, 0),
            "binding rules": (1, 0),
            "JWT requirements": (0, 0),
            "metadata of intentions": (0, 0),
            "tokens": (POLICIES + 2, 0),
            "keys": (KEYS + 1, 0),
            "external nodes": (30, 0),
            "intentions": (INTENTIONS, 0),
            "configuration entries": (2, 0),
            "prepared queries": (5, 0),
            "agents' services": (0, 0),
        }
        for path in LISTS:
            assert seen(sides.rostra, path) == seen(sides.consul, path), path
        assert len(sides.rostra("GET", "/v1/kv/?keys")) == KEYS + 1
        before = sides.rostra("GET", "/v1/kv/?recurse")
        assert {one["Written"] for one in sides.copy().values()} == {0}
        assert sides.rostra("GET", "/v1/kv/?recurse") == before, "no index moves where nothing changed"
    assert min(counts) > 10, counts
    api = sides.agent.api
    assert api.get(f"/v1/kv/app/3/%C3%BC%203?raw&token={secret(3)}").status == 200, (
        "secrets of before open what they did"
    )
    assert api.get(f"/v1/kv/app/4/%C3%BC%204?raw&token={secret(3)}").status == 403
    assert len(sides.rostra("GET", "/v1/query/q1/execute")["Nodes"]) == 1


def test_second_run_copies_changes_and_deletes_only_on_request(sides: Sides) -> None:
    sides.copy()
    sides.consul("PUT", "/v1/kv/app/new", b"1")
    sides.consul("DELETE", "/v1/kv/large")
    sides.consul("PUT", "/v1/catalog/deregister", {"Node": "ext7", "ServiceID": "s7-1"})
    policy = sides.consul("GET", "/v1/acl/policy/name/p1")
    sides.consul("PUT", f"/v1/acl/policy/{policy['ID']}", {**policy, "Rules": 'operator = "read"'})
    written = {name: one["Written"] for name, one in sides.copy().items() if one["Written"]}
    assert written == {"keys": 1, "external nodes": 1, "policies": 1}
    assert "s7" not in sides.rostra("GET", "/v1/catalog/services")
    shown = sides.migrate("cluster", f"-token={MANAGEMENT}").out
    assert "These keys are only here, and -prune deletes them:\n    large\n" in shown
    assert sides.migrate("cluster", f"-token={MANAGEMENT}", "-prune").status == 0
    assert "large" not in sides.rostra("GET", "/v1/kv/?keys")


def test_with_a_record_consuls_revocations_apply_and_local_writes_stay(sides: Sides, tmp_path: Path) -> None:
    record = f"-record={tmp_path / 'record'}"
    for key in ("moved", "both", "gone"):
        sides.consul("PUT", f"/v1/kv/{key}", b"1")
    sides.copy(record)
    token = sides.consul("GET", f"/v1/acl/token/self?token={secret(9)}")
    sides.consul("DELETE", f"/v1/acl/token/{token['AccessorID']}")
    sides.consul("DELETE", f"/v1/acl/policy/{sides.consul('GET', '/v1/acl/policy/name/p8')['ID']}")
    role = sides.consul("GET", "/v1/acl/role/name/r3")
    sides.consul("PUT", f"/v1/acl/role/{role['ID']}", {**role, "Name": "renamed"})
    sides.consul("DELETE", "/v1/kv/gone")
    sides.consul("PUT", "/v1/kv/both", b"3")
    for key in ("moved", "both", "own"):
        sides.rostra("PUT", f"/v1/kv/{key}", b"2")
    assert token["AccessorID"] in sides.copy(record, "-preview")["tokens"]["Differ"]

    differ = {name: why for one in sides.copy(record).values() for name, why in one["Differ"].items()}
    assert differ == {"both": "has changed on both sides since it was copied: make them equal"}
    assert sides.agent.api.get(f"/v1/acl/token/self?token={secret(9)}").status == 403
    assert sides.rostra("GET", f"/v1/acl/token/self?token={secret(3)}")["Roles"][0]["Name"] == "renamed"
    assert "p8" not in [one["Name"] for one in sides.rostra("GET", "/v1/acl/policies")]
    assert "gone" not in sides.rostra("GET", "/v1/kv/?keys")
    assert {sides.rostra("GET", f"/v1/kv/{key}")[0]["Value"] for key in ("moved", "both", "own")} == {"Mg=="}


@pytest.mark.long
def test_services_keep_their_health_when_our_agent_takes_over(sides: Sides) -> None:
    sides.copy()  # the services need their token, also if no other test has run
    up = HealthPage("127.0.0.1")
    down = HealthPage("127.0.0.1")
    down.status = 500
    for name, page in (("up", up), ("down", down)):
        checks = [{"HTTP": page.url, "Interval": "1s"}, {"Name": "beats", "TTL": "1h", "Status": "passing"}]
        sides.consul("PUT", "/v1/agent/service/register", {"Name": name, "Port": 80, "Tags": ["a"], "Checks": checks})
    eventually("it is up there", lambda: sides.consul("GET", "/v1/health/service/up?passing"))
    file = sides.directory / "from-consul.json"
    try:
        for words in ((), ("-take-over",)):
            differs = sides.copy("-preview")["agents' services"]["Differ"]
            assert words or differs == {f"{name} on o": "is not here" for name in ("up", "down")}
            done = sides.migrate("agent", f"-out={file}", *words)
            assert done.status == 0, done
            assert done.out[:8] == "Written:", done
            assert "of a server" in done.out  # the Ansible role finds Consul's servers by these words
            assert file.stat().st_mode & 0o777 == 0o640
            assert sides.migrate("agent", f"-out={file}", *words).out.startswith("Unchanged")
            assert sides.agent.rostra("reload", f"-token={MANAGEMENT}").status == 0
            eventually("both are as there", lambda: not sides.copy("-preview")["agents' services"]["Differ"], 20)
            assert FIRST not in json.dumps(sides.rostra("GET", "/v1/health/state/any"))
        sides.consul("PUT", "/v1/agent/check/fail/service:up:2")  # from now on it says so to our agent
        assert sides.rostra("GET", "/v1/health/service/up?passing")
        sides.rostra("PUT", "/v1/agent/check/fail/service:up:2")
        eventually("it fails here", lambda: not sides.rostra("GET", "/v1/health/service/up?passing"))
    finally:
        up.close()
        down.close()


def test_indexes_and_fencing_tokens_continue_above_consuls(sides: Sides) -> None:
    def lock(ask: Ask) -> Any:
        session = ask("PUT", "/v1/session/create")["ID"]
        assert ask("PUT", f"/v1/kv/lock?acquire={session}")
        assert ask("PUT", f"/v1/kv/lock?release={session}")
        return ask("GET", "/v1/kv/lock")[0]

    lock(sides.consul)
    sides.copy()
    last = lock(sides.consul)
    first = lock(sides.rostra)
    assert [name for name in ("LockIndex", "CreateIndex", "ModifyIndex") if first[name] <= last[name]] == []
    assert sides.rostra("GET", f"/v1/catalog/service/unchanged?index={last['ModifyIndex']}") == []  # does not block
    raised = sides.rostra("PUT", "/v1/rostra/index", {"Above": last["ModifyIndex"]})
    assert raised["Index"] < first["CreateIndex"], "only the first copy raises the index"
    assert sides.rostra("PUT", "/v1/rostra/index", {"Above": 2**33})["Index"] > 2**33
    with pytest.raises(AssertionError, match="400 Above must be between"):
        sides.rostra("PUT", "/v1/rostra/index", {"Above": 2**53})


def test_copy_warns_if_it_may_not_raise_the_index(sides: Sides) -> None:
    kinds = ("key", "node", "query", "agent", "session")
    rules = " ".join(f'{kind}_prefix "" {{ policy = "write" }}' for kind in kinds)
    rules += ' acl = "write" operator = "read" service_prefix "" { policy = "write" intentions = "write" }'
    sides.rostra("PUT", "/v1/acl/policy", {"Name": "copier", "Rules": rules})
    token = sides.rostra("PUT", "/v1/acl/token", {"Policies": [{"Name": "copier"}]})["SecretID"]
    done = sides.migrate("cluster", f"-token={token}")
    assert done.status == 0, done
    assert "Warning: Indexes and LockIndex do not continue" in done.out, done


def test_copy_names_the_queries_that_it_skips_for_their_session(sides: Sides) -> None:
    session = sides.consul("PUT", "/v1/session/create")["ID"]
    sides.consul("POST", "/v1/query", {"Name": "temporary", "Session": session, "Service": {"Service": "web"}})
    done = sides.migrate("cluster", f"-token={MANAGEMENT}")
    sides.consul("PUT", f"/v1/session/destroy/{session}")
    assert "1 prepared queries that end with a session: temporary" in done.out, done


def test_source_and_destination_cannot_be_confused(sides: Sides) -> None:
    consul = sides.source[0].removeprefix("-from=")
    done = sides.agent.rostra("migrate", "cluster", f"-http-addr={consul}", *sides.source)
    assert done.status == 1, done
    assert "is not Rostra" in done.err, done
    done = sides.agent.rostra("migrate", "cluster", f"-from={sides.agent.api.address}")
    assert done.status == 1, done
    assert "is Rostra, not Consul" in done.err, done
