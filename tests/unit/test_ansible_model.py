"""The model of the inventory, as plain Python: conversions, refusals, misspellings and ignored values."""

import base64
import copy
import json
import random
import re
import tempfile
from typing import Any, NamedTuple

import pytest

from tests.support.ansible import plugin

pytest.importorskip("ansible.module_utils.common.validation")
variables = plugin("plugin_utils.variables")
model = plugin("plugin_utils.model")
content = plugin("plugin_utils.content")
fleets = plugin("plugin_utils.fleet")
host_losses = plugin("plugin_utils.losses").losses
rules = plugin("plugin_utils.rules")
runs = plugin("plugin_utils.run")
preflight = plugin("plugin_utils.preflight")
plays = plugin("plugin_utils.plays")
spelling = plugin("plugin_utils.spelling")

GROUPS = {"rostra_servers": ["s1", "s2", "s3"], "rostra_agents": ["web", "db"]}
HOSTS = [*GROUPS["rostra_servers"], *GROUPS["rostra_agents"]]
DENY = {"source": "web", "destination": "db", "action": "deny"}
UNDEFINED = "{{ ansible_facts.missing }}"


class Checked(NamedTuple):
    models: dict[str, Any]
    fleet: dict[str, Any]
    problems: str
    warnings: str
    inventory: Any

    @property
    def result(self):
        """All that tasks would act on."""
        hidden = ("unknown", "invalid", "problems", "undefined")
        models = {host: {name: one[name] for name in one if name not in hidden} for host, one in self.models.items()}
        wanted = content.wanted_objects(self.inventory.node("s1").variables, is_secondary=False)
        return models, wanted | {"undefined": None}


def check(common=None, own=None, *, limit=HOSTS, scope="content") -> Checked:
    def render(value):
        if value == UNDEFINED:
            raise ValueError("it has no attribute 'missing'")
        return value

    def variables_of(host):
        given = {"inventory_hostname_short": host, "ansible_host": f"127.0.0.{HOSTS.index(host) + 1}"}
        given |= {"rostra_wheelhouse": "rostra-1.2.3.tar.gz", **(common or {}), **(own or {}).get(host, {})}
        return variables.Variables(given, render)

    inventory = model.Inventory(GROUPS, variables_of, "/project")
    models = {host: rules.checked_model(inventory.node(host)) for host in limit}
    fleet = fleets.Fleet(inventory, models, scope)
    result = fleet.check()
    return Checked(models, result, "\n".join(fleet.problems.lines()), "\n".join(fleet.warnings.lines()), inventory)


def undefined_in(checked):
    """Return the variables that must remove nothing, on the host db or in the cluster."""
    queries = checked.fleet["undefined_content"]
    return {*checked.models["db"]["undefined"], *(name for one in queries for name in one["content"]["undefined"])}


#: Values for the variables that the values by type do not suit.
EXAMPLES = {
    "rostra_wheelhouse": "rostra-2.0.0.tar.gz",
    "rostra_clouds": ["aws"],
    "rostra_datacenters": ["dc1"],
    "rostra_operator_host": "s2",
    "rostra_token_file": "/srv/rostra/token",
    "rostra_client_address": "0.0.0.0",
    "rostra_services": [{"name": "web", "port": 80}],
    "rostra_checks": [{"name": "disk", "ttl": "1m"}],
    "rostra_peerings": [{"name": "shop", "token_to": "shop.token", "state": "absent"}],
    "rostra_intentions": [DENY],
    "rostra_peer_intentions": [DENY | {"source": "peer:shop/web"}],
    "rostra_config_entries": [
        {"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "a", "Action": "deny"}]}
    ],
    "rostra_policies": {"locked": 'key "a" { policy = "deny" }'},
    "rostra_exports": {"db": ["shop"]},
    "rostra_history_prefixes": ["app/"],
}
#: These differ between hosts, so the test sets them on one.
OF_ONE_HOST = {"rostra_node_name": "other", "rostra_bind_address": "127.0.0.99"}


def example(name, chance):
    spec = variables.SPECS[name]
    word = f"/srv/rostra-{chance.randrange(100)}" if name.endswith(("dir", "file")) else f"v{chance.randrange(100)}"
    by_type = {"bool": True, "int": chance.randrange(1, 100), "list": [word], "dict": {word: "value"}}
    usual = spec["choices"][-1] if "choices" in spec else by_type.get(spec["type"], word)
    return copy.deepcopy({**EXAMPLES, **OF_ONE_HOST}.get(name, usual))


def other_shapes(value, spec, chance):
    """Yield the shapes that a user may write for a value."""
    yield from (str(value), [value], [value, value], {"value": value})
    if isinstance(value, list):
        yield from (value[0], json.dumps(value))
    if isinstance(value, dict):
        yield json.dumps(value)
    if isinstance(value, bool):
        yield chance.choice(["yes", "YES", "On", "TRUE", "y", 1])
    if "choices" in spec:
        yield [item.upper() for item in value] if isinstance(value, list) else value.upper()
    if "options" in spec:
        yield [{key.title(): one.upper() if key in ("action", "state") else one for key, one in value[0].items()}]


def misspellings(name, chance):
    rest = name.removeprefix("rostra_")
    at = chance.randrange(len(rest) - 1)
    swapped = rest[:at] + rest[at + 1] + rest[at] + rest[at + 2 :]
    found = [name.upper(), name.title(), name.replace("_", "-"), f"rosta_{rest}", f"{name}s", f"rostra_{swapped}"]
    found += [name[:-1], f"rostra_{rest[:at]}{rest[at + 1 :]}"] if len(rest) > 4 else []
    return [one for one in found if one not in spelling.KNOWN]


@pytest.mark.parametrize("name", variables.SPECS)
def test_every_shape_of_a_variable_has_the_clean_result_or_is_refused_by_name(name):
    chance = random.Random(name)
    spec = variables.SPECS[name]
    value = example(name, chance)

    def with_variable(written, given):
        if name in OF_ONE_HOST:
            return check(own={"db": {written: given}})
        return check({"rostra_datacenter": "dc1", written: given})

    def assert_same_or_refused(variant, *expected):
        checked = with_variable(name, variant)
        is_blocked = name.startswith("rostra_block") and name in "".join(checked.models["db"]["problems"]["block"])
        assert name in checked.problems or is_blocked or checked.result in expected, (variant, checked.problems)

    absent = check()
    clean = with_variable(name, value)
    assert clean.problems == ""
    assert clean.result != absent.result or name == "rostra_operator_host"

    for variant in other_shapes(value, spec, chance):
        is_other_value = isinstance(variant, dict) and spec["type"] == "dict"
        is_longer = variant == [value, value] and spec["type"] == "raw"
        if spec["type"] == "raw" and not isinstance(variant, dict):
            assert with_variable(name, variant).models["db"]["blocked_pairs"] == clean.models["db"]["blocked_pairs"]
        elif not is_other_value and not is_longer:
            assert_same_or_refused(variant, clean.result)

    assert_same_or_refused(None, absent.result)
    empty = with_variable(name, {"list": [], "dict": {}}.get(spec["type"], ""))
    for variant in ("", [], {}) if spec["type"] != "raw" else ():
        assert_same_or_refused(variant, absent.result, *([] if empty.problems else [empty.result]))

    for written in misspellings(name, chance):
        checked = with_variable(written, value)
        assert f"{written} is not a variable of Rostra, and has no effect. Did you mean" in checked.warnings
        short = name.removeprefix("rostra_")
        assert (short in undefined_in(checked)) is (name in variables.EMPTY)

    on_one_host = check(own={"db": {name: value}})
    if name.removeprefix("rostra_") in content.CLUSTER_WIDE:
        assert f"db: {name} is cluster-wide" in on_one_host.problems + on_one_host.warnings
        assert bool(on_one_host.problems) is ("deny" in json.dumps(value))
    else:
        assert name in on_one_host.problems or on_one_host.result[0]["db"] == clean.result[0]["db"]


@pytest.mark.parametrize("seed", range(4))
def test_arbitrary_values_never_raise(seed):
    chance = random.Random(seed)
    keys = ["name", "Name", "Kind", "Sources", "Services", "source", "destination", "action", "ports", "a//b", 1]
    scalars = [
        None,
        True,
        0,
        1.5,
        "",
        "*",
        "a,b",
        "[",
        "[{[]: 1}]",
        "{1}",
        "a=b",
        "deny",
        "service-intentions",
        UNDEFINED,
    ]

    def arbitrary(depth):
        shape = chance.randrange(3) if depth else 0
        if shape == 0:
            return chance.choice(scalars)
        items = [arbitrary(depth - 1) for _ in range(chance.randrange(4))]
        return items if shape == 1 else {chance.choice(keys): item for item in items}

    names = [*spelling.KNOWN, *(f"rostra_{name}" for name in content.CLUSTER_WIDE * 9)]
    for _ in range(50):
        common, own = ({chance.choice(names): arbitrary(4) for _ in range(5)} for _ in range(2))
        checked = check(common, {chance.choice(HOSTS): own}, limit=["s1", "db"])
        assert checked.problems or checked.result


def test_tasks_read_only_the_model_and_only_values_that_it_has():
    known = {*check().models["db"], "vault_values"}
    files = ("roles/rostra/tasks/*", "roles/rostra/templates/*", "roles/rostra/vars/*", "playbooks/*")
    text = "".join(path.read_text() for pattern in files for path in variables.COLLECTION.glob(pattern))
    assert set(re.findall(r"rostra_model\.(\w+)", text)) - known == set()
    conditions = re.findall(r"(?m)^ *(?:when|that|until): (.*)", text)
    expressions = re.sub(r"'[^']*'", "", " ".join(re.findall(r"(?s)\{[{%].*?[%}]\}", text) + conditions))
    assert set(re.findall(r"(?<!\w)(?<!\w[.])rostra_\w+", expressions)) & variables.SPECS.keys() == {
        "rostra_operator_host"
    }


def test_all_problems_are_reported_together_and_each_once():
    common = {"rostra_http_port": "web", "rostra_intentions": [{"source": "web", "dest": "db"}]}
    checked = check(common, {"db": {"rostra_node_name": "web", "rostra_services": {"web": {"port": 80}}}})
    assert checked.problems.splitlines() == [
        "s1, s2, s3, web, db: rostra_http_port must be a whole number, not 'web'",
        "db: rostra_services[0] needs one name: write a list of services, each with its name",
        "web, db: rostra_node_name: several hosts have web; give each its own, such as its full host name",
        "s1, s2, s3, web, db: rostra_intentions[0] has the unknown field dest:"
        " use source, destination, action, description, state",
    ]


def test_errors_in_several_items_of_a_variable_are_reported_together():
    wrong = [DENY | {"actoin": "deny"}, DENY, {"source": "web"}, *[DENY | {"action": "no"}] * 20]
    problems = check({"rostra_intentions": wrong, "rostra_kv": {"a": None, "b//c": "d"}}).problems
    assert "rostra_intentions[0] has the unknown field actoin" in problems
    assert "rostra_intentions[2] has no destination" in problems
    assert "and 12 more errors" in problems
    assert "the key a has no value" in problems
    assert "the key b//c has two slashes" in problems


def test_problem_of_many_hosts_is_one_line():
    report = fleets.Report()
    for number in range(1000):
        report.add(f"h{number}", "no archive")
    assert report.lines() == ["h0, h1, h2, h3, h4 and 995 more: no archive"]


def test_addresses_conflict_only_within_a_site():
    own = {host: {"rostra_datacenter": "dc1"} for host in HOSTS}
    own["s3"] = {"rostra_datacenter": "dc2", "ansible_host": "127.0.0.1"}
    own["s2"] = {"rostra_datacenter": "dc3"}
    assert check({"rostra_datacenters": "dc1,dc2,dc3"}, own).problems == ""
    own["db"]["ansible_host"] = "127.0.0.1"
    assert "s1, db: rostra_bind_address: several" in check({"rostra_datacenters": "dc1,dc2,dc3"}, own).problems


@pytest.mark.parametrize("scope", ["none", "sites", "block"])
def test_play_is_not_stopped_by_a_variable_that_it_does_not_use(scope):
    checked = check(
        {"rostra_services": "web", "rostra_bind_address": UNDEFINED, "rostra_block_source": "a"}, scope=scope
    )
    assert checked.problems == ""
    assert "rostra_services[0] must be a mapping" in checked.warnings
    assert "service_names" not in checked.models["db"]


@pytest.mark.parametrize(
    ("intention", "sources"),
    [
        (DENY | {"source": ["batch", "cron"]}, ["batch", "cron"]),
        (DENY | {"source": "['batch', 'cron']"}, ["batch", "cron"]),
        (DENY | {"source": "[batch, cron]"}, ["batch", "cron"]),
        (DENY | {"source": "[batch]"}, ["batch"]),
        (DENY | {"source": "batch, cron"}, ["batch", "cron"]),
        (DENY | {"source": ["batch job"]}, ["batch job"]),
        (DENY | {"source": "batch,cron", "action": "allow"}, ["batch,cron"]),
    ],
)
def test_several_sources_get_one_intention_each_and_a_comma_allows_nobody_else(intention, sources):
    entry = {"Kind": "service-intentions", "Name": "api"}
    entry["Sources"] = [{"Name": intention["source"], "Action": intention["action"]}]
    checked = check({"rostra_intentions": [intention], "rostra_config_entries": [entry]})
    wanted = checked.result[1]
    assert [one["source"] for one in wanted["intentions"]] == sources
    assert [one["Name"] for one in wanted["config_entries"][0]["Sources"]] == sources
    assert ("is one name" in checked.warnings) is ("," in sources[0])


@pytest.mark.parametrize("source", ["batch cron", "batch;cron", "batch|cron"])
def test_deny_of_names_with_another_separator_is_refused(source):
    entry = {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": source, "Action": "deny"}]}
    for given in ({"rostra_intentions": [DENY | {"source": source}]}, {"rostra_config_entries": [entry]}):
        assert "would deny none of its parts: write [batch, cron]" in check(given).problems
    assert check({"rostra_intentions": [DENY | {"source": source, "action": "allow"}]}).problems == ""


def test_list_as_text_needs_no_quotes():
    checked = check({"rostra_history_prefixes": "[app/, db/]", "rostra_lost": "[s2,s3]"})
    assert checked.models["s1"]["history_prefixes"] == ["app/", "db/"]
    assert checked.models["s1"]["lost"] == ["s2", "s3"]


@pytest.mark.parametrize("sources", [["a", "b"], "[a,b]"])
def test_block_denies_each_of_several_callers(sources):
    checked = check({"rostra_block_source": sources}, scope="block")
    assert checked.models["db"]["blocked_pairs"] == [["a", "*"], ["b", "*"]]
    assert "rostra_block_source" in check(scope="block").problems


def test_keys_lose_their_leading_slash_and_two_slashes_are_refused():
    assert check({"rostra_kv": {"/app/colour": "blue"}}).result[1]["kv"] == {"app/colour": "blue"}
    assert "rostra_kv: the key app//colour has two slashes" in check({"rostra_kv": {"app//colour": "blue"}}).problems


def test_ignored_deny_stops_only_a_run_that_concerns_it():
    own = {"db": {"rostra_intentions": [DENY]}}
    assert "db: rostra_intentions is cluster-wide" in check(own=own, limit=["s1"]).problems
    assert check(own=own, limit=["web"]).problems == ""
    assert check(own=own, scope="installation").problems == ""


def test_deny_that_the_servers_also_have_is_not_ignored():
    own = {host: {"rostra_intentions": [DENY | {"source": ["web", "job"]}]} for host in GROUPS["rostra_servers"]}
    checked = check({"rostra_intentions": [DENY | {"description": "another"}]}, own)
    assert (checked.problems, checked.warnings) == ("", "")


def test_deny_of_one_server_is_written_but_stops_a_run_that_would_delete_it():
    own = {"s1": {"rostra_intentions": [DENY]}}
    assert check(own=own).problems == ""
    assert "s1: rostra_intentions is cluster-wide" in check(own=own, limit=["s2"]).problems


def test_limit_that_leaves_out_the_first_server_does_not_delete_its_objects():
    own = {"s1": {"rostra_kv": {"a": "1", "b": "2"}}, "s2": {"rostra_kv": {"a": "1"}}}
    assert "whose objects it would delete" in check(own=own, limit=["s2"]).problems
    assert check(own=own).problems == ""
    assert check({"rostra_kv": {"a": "1"}}, limit=["s2"]).problems == ""


@pytest.mark.parametrize(
    "name", ["rostra_intentions_of_web", "rostra_service_port", "rostra_team", "rostra_kv_extra", "roster", "rosa_kv_x"]
)
def test_own_variable_gets_no_warning(name):
    assert check({name: [DENY]}).warnings == ""


def test_similar_variable_that_another_uses_or_beside_the_known_one_stops_nothing():
    assert check({"rostra_service": "web", "rostra_leaf_cert_ttl": "{{ rostra_service }}"}).warnings == ""
    checked = check({"rostra_intention": [DENY], "rostra_intentions": []})
    assert "Did you mean rostra_intentions?" in checked.warnings
    assert "intentions" not in undefined_in(checked)


@pytest.mark.parametrize("name", ["rostra_tls_enable", "rostra_domain", "rostra_recursors"])
def test_variable_of_the_role_for_consul_points_to_rostra_config(name):
    assert "rostra_config" in check({name: "any"}).warnings


def test_services_that_rostra_config_replaces_are_refused():
    checked = check({"rostra_services": [{"name": "a"}], "rostra_config": {"services": [{"name": "b"}]}})
    assert "rostra_config would replace rostra_services" in checked.problems


def test_missing_facts_outside_the_limit_stop_only_a_firewall():
    own = {host: {"rostra_bind_address": UNDEFINED} for host in ("s2", "db")}
    checked = check(own=own, limit=["s1", "web"])
    assert checked.problems == ""
    assert checked.warnings.startswith("s2: new nodes get this server's ansible_host")
    assert checked.models["web"]["agent_config"]["settings"]["retry_join"] == ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
    assert checked.models["web"]["agent_config"]["guessed_servers"] == ["127.0.0.2"]
    refused = check({"rostra_firewall": True}, own, limit=["s1", "web"]).problems
    assert refused.startswith("s2, db: rostra_firewall needs this host's address, but rostra_bind_address cannot")


BUSY_PORT = ["dns", "0.0.0.0", 53, "another program uses that port"]
MISSING_ADDRESS = ["server", "127.0.0.9", 8300, "the host does not have that address"]
MEMBER = {
    "certificate": "valid",
    "certified_name": "db",
    "is_new": False,
    "data_owner": "rostra",
    "lacks_address": False,
    "active_version": "1.2.3",
    "has_version": True,
    "active_addons": [],
    "needs_file": False,
    "needs_envoy_package": False,
    "has_raft_log": False,
    "configured": {
        "server": False,
        "datacenter": "dc1",
        "data_dir": "/var/lib/rostra",
        "has_data": True,
        "bind_addr": "127.0.0.5",
    },
}


@pytest.mark.parametrize(
    ("given", "found", "remedy"),
    [
        ({"rostra_node_name": "db-01"}, {}, "set `rostra_node_name: db`"),
        ({"rostra_config": {"node_name": "db-01"}}, {}, "set `rostra_node_name: db`"),
        ({"rostra_datacenter": "dc2"}, {}, "set `rostra_datacenter: dc1`"),
        ({"rostra_user": "mesh"}, {}, "set `rostra_user: rostra`"),
        ({"rostra_data_dir": "/srv/rostra"}, {"is_new": True, "certified_name": ""}, "move that directory"),
        ({"rostra_bind_address": "127.0.0.9"}, {"lacks_address": True}, None),
        ({"rostra_config": {"data_dir": "/srv/rostra"}}, {}, "remove data_dir"),
        ({"rostra_config": {"data_dir": "/var/lib/rostra/"}}, {}, None),
        ({}, {"unusable_listeners": [BUSY_PORT]}, None),
        ({}, {"has_raft_log": True, "configured": {"server": True}}, "list the host in rostra_servers again"),
        ({}, {"configured": {"server": True}}, None),
        ({"rostra_node_name": "db-01"}, {"certified_name": ""}, None),
        ({"rostra_node_name": "db-01", "rostra_config": {"node_name": "db"}}, {}, None),
        ({"rostra_data_dir": "/srv/rostra"}, {}, None),
        ({"rostra_bind_address": "127.0.0.9"}, {}, None),
    ],
)
def test_change_is_refused_only_if_the_node_would_not_start_with_it(given, found, remedy):
    obstacles = list(preflight.obstacles_to_start(check(own={"db": given}).models["db"], MEMBER | found))
    assert [remedy in one for one in obstacles] == ([True] if remedy else [])


@pytest.mark.parametrize(
    ("address", "found", "subject"),
    [
        ("127.0.0.5", {"unusable_listeners": [BUSY_PORT]}, "0.0.0.0:53 (ports.dns)"),
        ("127.0.0.9", {"lacks_address": True, "unusable_listeners": [MISSING_ADDRESS]}, "has no address 127.0.0.9"),
        ("127.0.0.9", {"lacks_address": True, "certified_name": ""}, None),
        ("127.0.0.5", {"lacks_address": True}, None),
        ("127.0.0.9", {}, None),
    ],
)
def test_new_address_or_port_that_is_not_available_yet_gets_one_warning(address, found, subject):
    model = check(own={"db": {"rostra_bind_address": address}}).models["db"]
    warnings = list(preflight.listener_warnings(model, MEMBER | found))
    assert [subject in one for one in warnings] == ([True] if subject else [])


def run_of(checked, **found):
    states = {host: {"rostra_model": checked.models[host], "rostra_looked": {"host": found[host]}} for host in found}
    return runs.Run(checked.inventory, checked.fleet, states)


@pytest.mark.parametrize(
    ("value", "is_explicit"),
    [
        *((value, True) for value in ([], {}, "[]", "{{ mine }}", "{{ mine + also_mine }}")),
        *((value, False) for value in (None, "", [None], "{{ lenient }}", "{{ missing | default([]) }}")),
        *((f"{{{{ {source} }}}}", False) for source in ("query('fileglob', '*.json')", "'*.json' | fileglob")),
    ],
)
def test_only_an_explicitly_empty_value_may_remove_everything(value, is_explicit):
    raw = {"rostra_services": value, "mine": [], "also_mine": "{{ mine }}", "lenient": "{{ missing | d([]) }}"}
    given = variables.Variables(raw, lambda one: [] if "{{" in str(one) else one)
    assert not given.converted("rostra_services")
    assert given.is_emptied("rostra_services") is is_explicit


def test_blank_list_of_peer_intentions_leaves_them_alone():
    assert "peer_intentions" not in check({"rostra_peer_intentions": ""}).result[1]
    assert check({"rostra_peer_intentions": []}).result[1]["peer_intentions"] == []


def test_role_leaves_unset_each_variable_whose_empty_value_removes_something():
    defaults = variables.yaml_load((variables.COLLECTION / "roles/rostra/defaults/main.yml").read_text())
    assert {defaults[name] for name in variables.EMPTY} == {None}


@pytest.mark.parametrize(
    ("name", "found", "lost"),
    [
        ("services", {"configured": {"services": ["web"]}}, "web"),
        ("checks", {"configured": {"checks": ["disk"]}}, "disk"),
        ("mesh_gateway", {"configured": {"services": ["mesh-gateway"]}}, "mesh-gateway"),
        ("https_port", {"configured": {"services": ["rostra-agent"]}}, "rostra-agent"),
        ("config", {"configured": {"settings": ["acl.enabled", "acl.token_secrets"]}}, "acl.token_secrets"),
        ("max_feature_level", {"configured": {"settings": ["max_feature_level"]}}, "max_feature_level"),
        ("offline_key_prefixes", {"configured": {"settings": ["offline_start.key_prefixes"]}}, "offline_start.key_"),
        ("firewall", {"has_rules": True}, "the firewall rules"),
        ("envoy", {"active_addons": ["envoy"], "has_version": False}, "Envoy"),
        ("clouds", {"active_addons": ["aws"], "has_version": False}, "the SDK of aws"),
    ],
)
def test_undefined_variable_of_a_host_stops_the_run_only_if_it_has_something_to_remove(name, found, lost):
    def losses(given, host):
        return list(host_losses(check(given).models["db"], host))

    empty = variables.EMPTY[f"rostra_{name}"]
    (error,) = losses({}, MEMBER | found)
    assert f"would remove {lost}" in error
    assert f"`rostra_{name}: {json.dumps(empty)}`" in error
    assert losses({f"rostra_{name}": empty}, MEMBER | found) == []
    assert losses({}, MEMBER) == []


def test_settings_that_other_variables_write_are_not_attributed_to_rostra_config():
    agent_config = plugin("module_utils.agent_config")
    given = {"rostra_consul_api": "1.22", "rostra_wan_address": "127.0.0.9", "rostra_offline_key_prefixes": ["a/"]}
    wanted = check(given | {"rostra_datacenters": ["dc1"], "rostra_datacenter": "dc1"}).models["s1"]["agent_config"]
    kept = dict.fromkeys(agent_config.KEPT_SWITCHES, True)

    written = json.loads(agent_config.compose(wanted | {"kept_by_servers": []}, kept, 11))

    assert set(agent_config.setting_names(written)) == agent_config.SETTINGS_OF_VARIABLES


def test_services_in_rostra_config_need_no_rostra_services():
    model = check({"rostra_config": {"services": [{"name": "a"}]}}).models["db"]
    assert list(host_losses(model, MEMBER | {"configured": {"services": ["a", "b"]}})) == []


def test_cluster_that_does_not_respond_to_the_preview_can_be_repaired():
    checked = check()
    (query,) = checked.fleet["undefined_content"]
    assert run_of(checked).problems([{"item": query, "msg": "no leader"}], []) == []
    assert run_of(checked).problems([{"item": query, "undefined": ["no keys"]}], []) == ["s1: no keys"]


@pytest.mark.parametrize(
    ("pattern", "is_selected"),
    [
        *((pattern, True) for pattern in ("all", "s1", "a:rostra_servers", ["web", "s*"], "!web", "all:&dc1")),
        *((pattern, False) for pattern in ("web", "rostra_agents", "all:!dc1", "rostra_servers,&dc2")),
    ],
)
def test_variables_of_a_play_apply_only_to_the_hosts_that_it_selects(pattern, is_selected):
    assert plays.selects(pattern, "s1", ["rostra_servers", "dc1"]) is is_selected


@pytest.mark.parametrize(("directory", "is_among"), [("/var/lib/rostra/backups", True), ("/var/lib/rostra2", False)])
def test_backups_inside_a_directory_that_destroy_deletes_are_recognized(directory, is_among):
    assert check({"rostra_backup_dir": directory}).models["s1"]["has_backups_among_traces"] is is_among


def test_new_agent_is_refused_only_if_every_server_would_refuse_it():
    run = run_of(check({"rostra_firewall": True}, limit=["db"]), db=MEMBER | {"certificate": "missing"})

    def problems(*admitted):
        texts = (base64.b64encode(f"ip saddr {{ 127.0.0.1, {address} }} accept".encode()) for address in admitted)
        return run.problems([], [{"item": {"key": host}, "content": text} for host, text in zip(HOSTS, texts)])

    assert "db: the firewall rules of s1, s2, s3 lack" in problems("127.0.0.50", "127.0.0.50", "127.0.0.50")[0]
    assert problems("127.0.0.50", "127.0.0.5", "127.0.0.50") == []


def test_limited_run_names_the_hosts_that_lack_a_new_address():
    new = MEMBER | {"certificate": "missing", "configured": {}}
    walled = check({"rostra_firewall": True}, limit=["s1", "db"])
    assert "may refuse db. Run this play with --limit s2,s3,web" in run_of(walled, db=new).summary([], ["s1", "db"])[0]
    assert not any("out of date" in line for line in run_of(walled, db=MEMBER).summary([], ["s1", "db"]))
    (line,) = run_of(check(limit=["s3"]), s3=new).summary([], ["s3"])
    assert "list of servers may lack s3. Run this play with --limit s1,s2,web,db" in line


TEMPORARY = f"{tempfile.gettempdir()}/job"


@pytest.mark.parametrize(
    ("here", "chosen", "names", "artifacts", "lasts"),
    [
        ("/project", "", [], "", True),
        ("/project", str(variables.COLLECTION / "playbooks"), [], "", False),
        ("/project", "", ["awx_job_id"], "", False),
        ("/project", "", [], "/runner/artifacts/1", False),
        ("/project", "/project/keys", [], "/runner/artifacts/1", True),
        ("/srv/job/project", "", [], "/srv/job/artifacts/1", True),
        ("/srv/runner_di_x", "", [], "/srv/job/artifacts/1", False),
        (f"{TEMPORARY}/project", "", [], f"{TEMPORARY}/artifacts/1", False),
        (f"{TEMPORARY}/project", "", [], "", True),
        ("/runner/project", "", [], "", False),
        ("/runner/project", "/runner/project/keys", ["awx_job_id"], "", False),
        ("/runner/project", "/mnt/keys", ["awx_job_id"], "", True),
    ],
)
def test_recovery_key_goes_only_to_a_directory_that_lasts(here, chosen, names, artifacts, lasts):
    why_not_lasting = plugin("plugin_utils.controller").why_not_lasting
    environ = {"AWX_ISOLATED_DATA_DIR": artifacts} if artifacts else {}
    assert (why_not_lasting(chosen or here, here, names, environ, is_chosen=bool(chosen)) == "") is lasts
