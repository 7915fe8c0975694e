"""The filter that divides a fleet into rolling batches."""

import random
import runpy
from collections import Counter

import pytest

from tests.support.processes import REPO

batches = runpy.run_path(str(REPO / "deploy/ansible/plugins/filter/rostra_batches.py"))["batches"]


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
