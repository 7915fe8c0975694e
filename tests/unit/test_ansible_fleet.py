"""The collection's filters for fleets: the survey of the inventory, the report of its problems, and rolling batches."""

import random
import runpy
from collections import Counter

import pytest

from tests.support.processes import REPO

FILTERS = REPO / "deploy/ansible/plugins/filter"
survey = runpy.run_path(str(FILTERS / "rostra_survey.py"))["survey"]
report = runpy.run_path(str(FILTERS / "rostra_report.py"))["report"]
batches = runpy.run_path(str(FILTERS / "rostra_batches.py"))["batches"]


def test_names_conflict_in_the_whole_inventory_and_addresses_within_a_site():
    hostvars = {
        "web.a.example": {"ansible_host": "10.0.0.1"},
        "web.b.example": {"ansible_host": "10.0.0.1", "rostra_datacenter": "dc2"},
        "api": {"ansible_host": "api.example", "rostra_bind_address": "10.0.0.1"},
        "db": {"ansible_host": "fd00::1", "rostra_node_name": "store"},
        "face": {},
    }

    found = survey([*hostvars, "db"], hostvars)

    same_name = "rostra_node_name: several hosts have web"
    same_address = "rostra_bind_address: several hosts have 10.0.0.1"
    assert found["conflicts"] == {
        "web.a.example": [same_name, same_address],
        "web.b.example": [same_name],
        "api": [same_address],
    }
    assert found["node_names"]["db"] == "store"
    assert found["addresses"] == {"dc1": {"ip": "10.0.0.1", "ip6": "fd00::1"}, "dc2": {"ip": "10.0.0.1", "ip6": ""}}


def test_problem_of_many_hosts_is_one_line():
    pairs = [(f"h{number}", ["no archive"]) for number in range(1000)] + [("db", ["no disk"]), ("web", [])]
    assert report(pairs) == ["h0, h1, h2, h3, h4 and 995 more: no archive", "db: no disk"]


@pytest.mark.parametrize("seed", range(20))
def test_batch_has_its_share_of_the_hosts_and_at_most_half_of_a_service(seed):
    chance = random.Random(seed)
    percent = chance.choice([1, 10, 50, 100])
    services_of = {f"h{number}": chance.sample(range(40), chance.randrange(3)) for number in range(60)}
    nodes = Counter(service for services in services_of.values() for service in services)

    planned = batches([(host, {one: nodes[one] for one in names}) for host, names in services_of.items()], percent)

    assert sorted(host for batch in planned for host in batch) == sorted(services_of)
    for batch in planned:
        assert len(batch) <= max(1, 60 * percent // 100)
        for service, taken in Counter(service for host in batch for service in services_of[host]).items():
            assert taken <= max(1, nodes[service] // 2)


def test_batches_are_filled():
    hosts = [(f"{service}-{number}", {service: 4}) for service in ("web", "api") for number in range(4)]
    assert batches(hosts, 50) == [["web-0", "web-1", "api-0", "api-1"], ["web-2", "web-3", "api-2", "api-3"]]


@pytest.mark.parametrize("variable", ["rostra_intentions", "rostra_peer_intentions"])
def test_misspelt_field_of_an_intention_fails_the_validation_of_the_inventory(variable):
    yaml = pytest.importorskip("yaml")
    arg_spec = pytest.importorskip("ansible.module_utils.common.arg_spec")
    specs = yaml.safe_load((REPO / "deploy/ansible/roles/rostra/meta/argument_specs.yml").read_text())
    validator = arg_spec.ArgumentSpecValidator({variable: specs["argument_specs"]["main"]["options"][variable]})
    complete = {"source": "web", "destination": "db", "action": "deny", "description": "", "state": "absent"}
    assert validator.validate({variable: [complete]}).error_messages == []
    errors = validator.validate({variable: [{"source": "web", "dest": "db"}]}).error_messages
    assert f"missing required arguments: destination found in {variable}" in errors
