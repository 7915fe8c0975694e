"""The servers' side of a live migration, against a real Consul. The tests run in order, through the phases.

The test reports for the only host, so that it needs no redirect. `test_front.py` covers the agent's side.
"""

import base64
import json
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from rostra.server.migration.consul import MARKER
from rostra.server.state.membership.join_token import of_agent
from rostra.wire.methods.migration import COPIER_ACCESSOR
from tests.support.acl.default_deny import CLOSED, MANAGEMENT
from tests.support.migration.live import APP, RULES, Pair, active_root, log_in
from tests.support.migration.sides import ACLS, FIRST, Ask, asking, secret
from tests.support.processes import Processes, eventually
from tests.support.real_consul import CONSUL, free_ports, needs_consul, running_consul

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_consul]


@pytest.fixture(scope="module")
def pair(module_processes: Processes, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    agent = module_processes.server("o", CLOSED, wait=False)
    with running_consul(ACLS, token=FIRST) as address:
        made = Pair(agent, address, tmp_path_factory.mktemp("live"))
        eventually("our agent is registered", lambda: made.rostra("GET", "/v1/health/node/o"), 20)
        seed(made.consul)
        made.rostra("PUT", "/v1/acl/role", {"Name": "of-rostra"})
        made.host.start()
        yield made
        made.host.is_stopped = True
        made.host.join()


def seed(ask: Ask) -> None:
    for name, rules in RULES.items():
        ask("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
    ask("PUT", "/v1/acl/token", {"SecretID": APP, "Policies": [{"Name": name} for name in RULES]})
    ask("PUT", "/v1/kv/counter?flags=18446744073709551615", "1")
    lock(ask, "leader")
    web = {"Name": "web", "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}, "Connect": {"SidecarService": {}}}
    ask("PUT", "/v1/agent/service/register", web)
    add_objects(ask, "old")


def add_objects(ask: Ask, name: str) -> None:
    ask("PUT", "/v1/acl/policy", {"Name": name, "Rules": 'key_prefix "" { policy = "write" }'})
    ask("PUT", "/v1/acl/role", {"Name": name, "Policies": [{"Name": name}]})
    check = {"Name": "up", "ServiceID": "db", "Status": "passing", "Definition": {"TCP": "db:1", "Interval": "10s"}}
    node = {"Node": name, "Address": "10.1.0.1", "NodeMeta": {"a": "b", "empty": ""}}
    ask("PUT", "/v1/catalog/register", node | {"Service": {"Service": "db", "Port": 1}, "Check": check})
    ask("PUT", "/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": "http"})
    ask("POST", "/v1/connect/intentions", {"SourceName": name, "DestinationName": "web", "Action": "allow"})
    ask("POST", "/v1/query", {"Name": name, "Service": {"Service": "db"}})


def lock(ask: Ask, key: str) -> str:
    session = str(ask("PUT", "/v1/session/create", {"TTL": "1h", "LockDelay": "60s"})["ID"])
    return session if ask("PUT", f"/v1/kv/{key}?acquire={session}", "mine") else ""


def row(ask: Ask, key: str) -> Any:
    return ask("GET", f"/v1/kv/{key}")[0]


def values(ask: Ask) -> dict[str, object]:
    return {one["Key"]: (one["Value"], one["Flags"]) for one in ask("GET", "/v1/kv/?recurse") if one["Key"] != MARKER}


def test_bad_input_is_named_and_begins_nothing(pair: Pair) -> None:
    done = pair.migrate("follow", *pair.source(APP))
    assert done.status == 2, done
    assert "lacks the policy global-management" in done.out, done
    assert "is Rostra, not Consul" in pair.obstacles("follow", Addresses=[f"http://{pair.agent.api.address}"])
    assert "not migrating" in pair.obstacles("cut-over")
    with pytest.raises(AssertionError, match=r"400 .*is not http://HOST:PORT"):
        pair.obstacles("follow", Addresses=["http://127.0.0.1/path"])
    pair.rostra("PUT", "/v1/kv/only-here", "1")
    assert "only Rostra has key only-here" in pair.migrate("follow", *pair.source()).out
    assert pair.status()["Phase"] == "none"


def test_share_root_gives_both_clusters_one_root(pair: Pair) -> None:
    before = active_root(pair.consul), active_root(pair.rostra)
    assert "writes to Consul" in pair.migrate("share-root", *pair.source(), "-preview").err
    assert (active_root(pair.consul), active_root(pair.rostra)) == before
    done = pair.migrate("share-root", *pair.source())
    assert done.status == 0, done
    assert active_root(pair.consul) == active_root(pair.rostra) != before[0]
    for ask in (pair.consul, pair.rostra):
        assert before[0][1] in [one["RootCert"].strip() for one in ask("GET", "/v1/connect/ca/roots")["Roots"]]
        assert before[0][0] in ask("GET", "/v1/agent/connect/ca/leaf/web")["ServiceURI"]


def test_follow_copies_rows_with_their_ids_and_indexes(pair: Pair) -> None:
    done = pair.migrate("follow", *pair.source(), "-prune")
    assert done.status == 0, done
    assert pair.status()["Problems"] == []
    assert pair.rostra("GET", "/v1/kv/?recurse") == pair.consul("GET", "/v1/kv/?recurse")
    assert pair.rostra("GET", "/v1/session/list") == pair.consul("GET", "/v1/session/list")
    for path in ("query", "acl/roles", "connect/intentions"):
        assert pair.consul("GET", f"/v1/{path}")[0]["ID"] in [one["ID"] for one in pair.rostra("GET", f"/v1/{path}")]
    assert pair.rostra("GET", "/v1/health/connect/web")[0]["Service"]["Port"] == 21000
    with pytest.raises(AssertionError, match=r"409 .*follows Consul"):
        pair.rostra("PUT", "/v1/kv/counter", "2")


def test_follow_copies_later_changes_and_logins(pair: Pair) -> None:
    login = asking(*pair.address, "")("POST", "/v1/acl/login", {"AuthMethod": "ci", "BearerToken": log_in(pair.consul)})
    pair.consul("PUT", "/v1/kv/counter", "2")
    pair.consul("PUT", "/v1/agent/check/warn/service:web")
    policy = pair.consul("GET", "/v1/acl/policy/name/old")
    pair.consul("PUT", f"/v1/acl/policy/{policy['ID']}", policy | {"Name": "renamed"})
    task = asking(pair.agent.host, pair.agent.ports.http, login["SecretID"])
    eventually("the login", lambda: task("GET", "/v1/acl/token/self")["AuthMethod"] == "ci")
    eventually("the key", lambda: row(pair.rostra, "counter") == row(pair.consul, "counter"))
    eventually("the check", lambda: pair.rostra("GET", "/v1/health/checks/web")[0]["Status"] == "warning")
    eventually("the name", lambda: pair.rostra("GET", f"/v1/acl/policy/{policy['ID']}")["Name"] == "renamed")


def test_token_revoked_between_two_attempts_is_not_kept(pair: Pair) -> None:
    accessor = pair.consul("PUT", "/v1/acl/token", {"Description": "revoked"})["AccessorID"]
    eventually("the token", lambda: pair.rostra("GET", f"/v1/acl/token/{accessor}"))
    pair.move("abandon")
    pair.consul("DELETE", f"/v1/acl/token/{accessor}")
    done = pair.migrate("follow", *pair.source(), "-prune")
    assert done.status == 2, done
    assert f"{accessor} may have been revoked" in done.out, done
    assert pair.migrate("follow", *pair.source(), "-old-acls=delete").status == 0
    assert accessor not in str(pair.rostra("GET", "/v1/acl/tokens"))


def test_unfronted_host_and_unsupported_object_stop_the_cut_over(pair: Pair) -> None:
    legacy = pair.consul("PUT", "/v1/acl/create", {"Rules": 'key "" { policy = "read" }'})["ID"]
    pair.consul("PUT", "/v1/kv/bad%FF", "1")
    eventually("the legacy token", lambda: "1 legacy tokens" in pair.obstacles("cut-over"))
    done = pair.migrate("cut-over")
    assert done.status == 2
    assert "host o is not fronted" in done.out
    assert "its name is not UTF-8" in done.out
    assert pair.rules_in_consul() == RULES
    pair.consul("PUT", f"/v1/acl/destroy/{legacy}")
    pair.consul("DELETE", "/v1/kv/bad%FF")


def test_cut_over_undoes_itself_without_an_acknowledgement(pair: Pair) -> None:
    pair.host.acknowledges_holds = False
    pair.host.is_attached = True
    eventually("the host is fronted", lambda: not pair.status()["HostsLeft"])
    assert "host o is attached" in pair.obstacles("abandon")
    assert pair.obstacles("cut-over") == "the step was undone: it ran out of time while waiting for o"
    assert pair.status()["Phase"] == "following"
    assert pair.rostra("PUT", "/v1/operator/migration/cut-over", {"Hold": "4s"})["HeldSeconds"] > 3
    with pytest.raises(AssertionError, match=r"400 .*between 3s and 15s"):
        pair.obstacles("cut-over", Hold="16s")
    pair.host.acknowledges_holds = True


def test_cut_over_keeps_locks_and_lock_delays_and_fences_consul(pair: Pair) -> None:
    pair.consul("PUT", f"/v1/session/destroy/{lock(pair.consul, 'lost')}")
    pair.consul("PUT", f"/v1/kv/released?release={lock(pair.consul, 'released')}")
    leader = row(pair.consul, "leader")
    pair.move("cut-over")
    assert not lock(pair.rostra, "lost")
    assert lock(pair.rostra, "released")
    answer = pair.agent.api.get(f"/v1/kv/leader?token={APP}")
    assert answer.json() == [leader]
    assert int(answer.headers["X-Consul-Index"]) == leader["ModifyIndex"]
    assert pair.rostra("PUT", f"/v1/session/renew/{leader['Session']}")
    assert pair.rostra("PUT", f"/v1/kv/counter?cas={row(pair.consul, 'counter')['ModifyIndex']}", "3")
    assert [pair.status_in_consul("PUT", f"/v1/kv/{key}") for key in ("counter", "caf%C3%A9")] == [403, 403]
    assert [pair.status_in_consul("GET", f"/v1/{path}") for path in ("kv/?keys", "acl/roles")] == [200, 200]
    assert pair.status_in_consul("PUT", "/v1/agent/check/pass/service:web") == 200


def test_changes_are_written_behind(pair: Pair) -> None:
    add_objects(pair.rostra, "new")
    pair.rostra("PUT", "/v1/acl/token", {"SecretID": secret(2), "Roles": [{"Name": "new"}]})
    pair.rostra("DELETE", "/v1/connect/intentions/exact?source=old&destination=web")
    pair.rostra("PUT", "/v1/kv/large", b"x" * 500_000)
    pair.rostra("DELETE", "/v1/kv/lost")
    assert pair.obstacles("go-back", Preview=True) == ""
    assert values(pair.consul) == values(pair.rostra)
    assert [pair.status_in_consul(method, "/v1/kv/counter", secret(2)) for method in ("GET", "PUT")] == [200, 403]
    assert [one["SourceName"] for one in pair.consul("GET", "/v1/connect/intentions")] == ["new"]
    assert len(pair.consul("GET", "/v1/query/new/execute")["Nodes"]) == 2
    moved = {"Node": "new", "SkipNodeUpdate": True, "Service": {"Service": "db", "Port": 2}}
    pair.rostra("PUT", "/v1/catalog/register", moved)
    eventually("the port", lambda: pair.consul("GET", "/v1/catalog/node/new")["Services"]["db"]["Port"] == 2)
    assert pair.consul("GET", "/v1/catalog/node/new")["Node"]["Meta"] == {"a": "b", "empty": ""}


def test_host_from_the_old_image_is_copied_until_it_leaves(pair: Pair, module_processes: Processes) -> None:
    http, lan = free_ports(2)
    server = pair.consul("GET", "/v1/agent/self")["Member"]
    flags = f"-node=late -bind=127.0.0.1 -http-port={http} -serf-lan-port={lan} -dns-port=-1"
    flags += f" -join=127.0.0.1:{server['Port']} -data-dir={pair.directory / 'late'}"
    settings = f'-hcl=disable_update_check = true acl {{ enabled = true tokens {{ agent = "{FIRST}" }} }}'
    module_processes.start([CONSUL, "agent", *flags.split(), settings])
    late = asking("127.0.0.1", http, FIRST)
    shop = {"Name": "shop", "Check": {"TTL": "1h", "Status": "passing"}}
    eventually("the registration", lambda: late("PUT", "/v1/agent/service/register", shop) or True, 30)
    eventually("the service", lambda: pair.rostra("GET", "/v1/health/service/shop?passing"), 30)
    late("PUT", "/v1/agent/check/fail/service:shop")
    eventually("its failure", lambda: not pair.rostra("GET", "/v1/health/service/shop?passing"), 30)
    late("PUT", "/v1/agent/leave")
    eventually("the host is removed", lambda: not pair.rostra("GET", "/v1/catalog/node/late"), 30)
    assert pair.status()["Bypassed"] == []


def test_token_of_a_new_agent_does_not_stop_the_way_back(pair: Pair) -> None:
    token = {"Description": of_agent("new", "1"), "TemplatedPolicies": [{"TemplateName": "builtin/dns"}]}
    pair.rostra("PUT", "/v1/acl/token", token)
    eventually("no obstacle", lambda: pair.obstacles("go-back", Preview=True) == "")


@contextmanager
def between_leaders(pair: Pair) -> Iterator[None]:
    """Replace the server process, and start the new one only after the block."""
    server = pair.agent.server_pid()
    os.kill(pair.agent.process.pid, signal.SIGSTOP)
    os.kill(server, signal.SIGKILL)
    try:
        yield
    finally:
        os.kill(pair.agent.process.pid, signal.SIGCONT)


def test_new_leader_reports_objects_that_changed_during_the_election(pair: Pair) -> None:
    accessor = pair.rostra("PUT", "/v1/acl/token", {"Description": "revoked in Consul"})["AccessorID"]
    assert pair.obstacles("go-back", Preview=True) == ""
    with between_leaders(pair):
        pair.consul("DELETE", f"/v1/acl/token/{accessor}")
        pair.consul("PUT", "/v1/catalog/deregister", {"Node": "new"})
    eventually("the node is copied again", lambda: pair.consul("GET", "/v1/catalog/node/new"), 30)
    assert f"{accessor} was deleted directly in Consul" in pair.obstacles("go-back", Preview=True)
    assert accessor not in str(pair.consul("GET", "/v1/acl/tokens"))
    eventually("the overwrite is logged", lambda: 'directly in Consul: first="nodes: new"' in pair.agent.process.log)


def test_entry_that_consul_cannot_hold_stops_the_way_back(pair: Pair) -> None:
    pair.rostra("PUT", "/v1/config", {"Kind": "mesh"})
    assert "mesh cannot be copied to Consul" in pair.obstacles("go-back", Preview=True)
    assert "Given up: configuration entries: mesh/mesh" in pair.migrate("go-back", "-discard-refused", "-preview").out


def test_bypassing_writes_are_named_even_across_a_restart(pair: Pair) -> None:
    pair.consul("DELETE", "/v1/config/service-defaults/new")
    assert "service-defaults/new was deleted directly in Consul" in pair.obstacles("finalize")
    os.kill(pair.agent.server_pid(), signal.SIGKILL)
    pair.consul("PUT", "/v1/kv/counter", "bypassed")
    eventually("the new leader notices", lambda: "key counter was changed directly" in pair.obstacles("go-back"), 30)
    assert len(pair.status()["Bypassed"]) == 3
    assert pair.consul("GET", "/v1/kv/counter?raw") == "bypassed"
    done = pair.migrate("status")
    assert done.status == 2
    assert "writing-behind" in done.out
    assert "key counter" in done.out
    assert pair.agent.api.get("/v1/operator/migration").status == 403
    config = pair.directory / "rostra.json"
    config.write_text(json.dumps({"data_dir": str(pair.agent.data_dir), "bind_addr": pair.agent.host}))
    done = pair.agent.rostra("doctor", f"-config-file={config}", f"-token={MANAGEMENT}")
    assert "key counter was changed directly" in done.out, done


def test_go_back_keeps_every_lock_taken(pair: Pair) -> None:
    pair.rostra("PUT", f"/v1/session/destroy/{lock(pair.rostra, 'lost-here')}")
    holder = row(pair.rostra, "leader")["Session"]
    expected = values(pair.rostra)
    pair.rostra("GET", f"/v1/kv/counter?wait=50ms&index={row(pair.rostra, 'counter')['ModifyIndex']}")  # opens a watch
    pair.move("go-back", Discard=True, DiscardRefused=True, Hold="15s")
    assert values(pair.consul) == expected
    assert pair.rules_in_consul() == RULES
    assert pair.consul("GET", "/v1/config/service-defaults/new")
    assert row(pair.consul, "leader")["Session"] == holder
    assert [lock(pair.consul, key) for key in ("leader", "released", "lost-here")] == ["", "", ""]
    eventually("the index falls to Consul's", lambda: row(pair.rostra, "counter") == row(pair.consul, "counter"))
    eventually("the marker is removed", lambda: pair.status_in_consul("GET", f"/v1/kv/{MARKER}") == 404)


def test_own_role_can_be_deleted_in_consul_after_the_way_back(pair: Pair) -> None:
    pair.consul("DELETE", f"/v1/acl/role/{pair.consul('GET', '/v1/acl/role/name/of-rostra')['ID']}")
    pair.obstacles("cut-over", Preview=True)
    assert "of-rostra" not in str(pair.rostra("GET", "/v1/acl/roles"))
    assert of_agent("new") in str(pair.rostra("GET", "/v1/acl/tokens"))


def test_second_cut_over_may_fence_afterwards(pair: Pair) -> None:
    add_keys(pair, keys=600, locks=30)
    pair.move("cut-over", Discard=True)
    eventually("the fence follows", lambda: pair.rules_in_consul()["app"] != RULES["app"])
    assert pair.rostra("GET", "/v1/kv/counter?index=1") == pair.consul("GET", "/v1/kv/counter")
    assert pair.rostra("GET", "/v1/kv/many/?recurse") == pair.consul("GET", "/v1/kv/many/?recurse")


def add_keys(pair: Pair, *, keys: int, locks: int) -> None:
    value = base64.b64encode(b"v" * 200).decode()
    sessions = [pair.consul("PUT", "/v1/session/create", {"TTL": "1h"})["ID"] for _ in range(locks)]
    writes = [{"Verb": "set", "Key": f"many/{n}", "Value": value} for n in range(keys)]
    for write, session in zip(writes, sessions):
        write |= {"Verb": "lock", "Session": session}
    for at in range(0, len(writes), 64):
        pair.consul("PUT", "/v1/txn", [{"KV": one} for one in writes[at : at + 64]])


def test_finalize_rotates_the_root_and_leaves_no_trace(pair: Pair) -> None:
    pair.move("finalize")
    assert "needs the phase writing-behind" in pair.obstacles("go-back")
    assert pair.status_in_consul("GET", f"/v1/kv/{MARKER}") == 404
    pair.host.is_attached = False
    eventually("the migration ends", lambda: pair.status()["Phase"] == "none")
    eventually("a new root", lambda: len(pair.rostra("GET", "/v1/connect/ca/roots")["Roots"]) == 3)
    assert COPIER_ACCESSOR not in [one["AccessorID"] for one in pair.rostra("GET", "/v1/acl/tokens")]
    eventually("secrets are only hashed", lambda: APP not in str(pair.rostra("GET", "/v1/acl/tokens")))


@pytest.mark.long
def test_abandoned_migration_without_acls_leaves_no_copied_agent(processes: Processes, tmp_path: Path) -> None:
    agent = processes.server("other")
    with running_consul() as address:
        pair = Pair(agent, address, tmp_path)
        lock(pair.consul, "leader")
        assert pair.migrate("follow", pair.source()[0]).status == 0
        assert agent.api.check_status("o") == "passing"
    eventually("the outage is named", lambda: "cannot reach" in pair.status()["Problems"][0])
    pair.move("abandon")
    assert [one["Node"] for one in pair.rostra("GET", "/v1/catalog/nodes")] == ["other"]
    assert pair.rostra("GET", "/v1/session/list") == []
    assert agent.api.write_key("leader", "free")
