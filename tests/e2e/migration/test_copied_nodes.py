"""A failed instance is never passing in the copy of its node, whenever it is registered or removed during a pass."""

import math
from contextlib import contextmanager
from itertools import count

import pytest

from rostra.cli.migration.client import KeptClient
from rostra.cli.migration.cluster.copier import compare
from rostra.cli.migration.cluster.resources import BATCH, ExternalNodes
from rostra.cli.migration.resources import Nodes
from tests.support.processes import eventually
from tests.support.real_consul import needs_consul, running_consul

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_consul]

NODE = {"Node": "external", "Address": "192.0.2.1"}
FAILED = {
    "Service": {"Service": "failed"},
    "Check": {"CheckID": "probe", "Name": "probe", "ServiceID": "failed", "Status": "critical"},
}
COPIES = [(ExternalNodes, "to-rostra"), (Nodes, "to-rostra"), (Nodes, "to-consul")]


class HookedClient(KeptClient):
    """Calls `after_request` whenever a request has ended."""

    def after_request(self):
        pass

    def request(self, *arguments):
        reply = super().request(*arguments)
        self.after_request()
        return reply


class Copy:
    def __init__(self, kind, direction, addresses):
        self._kind = kind
        self._direction = direction
        source, target = addresses if direction == "to-rostra" else addresses[::-1]
        self.source = HookedClient([source], "")
        self.target = HookedClient([target], "")
        self.application = KeptClient([source], "")
        self.observer = KeptClient([target], "")
        self.target.after_request = self._expect_not_passing

    def _expect_not_passing(self):
        assert not self.observer.get("/v1/health/service/failed", {"passing": "1"})

    def register(self, body):
        self.application.put("/v1/catalog/register", NODE | body)

    def deregister(self, **body):
        self.application.put("/v1/catalog/deregister", {"Node": NODE["Node"], **body})

    def services(self):
        return (self.observer.get("/v1/catalog/node/external") or {}).get("Services") or {}

    def run_pass(self):
        """Copy once, and return the differences that remain."""
        resource = self._kind(self.source, self.target)
        indexes = {NODE["Node"]: self.application.get_with_headers("/v1/catalog/node/external")[1]["X-Consul-Index"]}
        resource.job = {
            "direction": self._direction,
            "members": ["rostra"],
            "agents": [],
            "attached": [],
            "node_indexes": indexes,
        }
        return compare(resource, {}, math.inf, writes=True, deletes=True, prunes=True).differ

    @contextmanager
    def interrupting(self, position, change):
        """Make the change after this many reads of the source. Yields a list that is not empty once it was made."""
        reads = count(1)
        made = []

        def after_request():
            if next(reads) == position:
                change()
                made.append(position)

        self.source.after_request = after_request
        yield made
        del self.source.after_request


@pytest.fixture(scope="module")
def addresses(module_processes):
    agent = module_processes.agent("rostra", "-dev")
    eventually("the agent is registered", lambda: agent.api.check_status("rostra") == "passing")
    with running_consul() as (host, port):
        yield f"http://{host}:{port}", f"http://{agent.api.address}"


@pytest.fixture(params=COPIES, ids=lambda copy: f"{copy[0].__name__}-{copy[1]}")
def copy(request, addresses):
    copy = Copy(*request.param, addresses)
    copy.register({"Service": {"Service": "unchecked"}})
    yield copy
    copy.deregister()
    copy.observer.put("/v1/catalog/deregister", {"Node": NODE["Node"]})
    for client in (copy.source, copy.target, copy.application, copy.observer):
        client.move_on()


@pytest.mark.parametrize("is_cached", [False, True], ids=["read", "cached"])
def test_failed_instance_is_never_passing_whenever_it_comes_or_goes(copy, is_cached):
    def register():
        copy.register(FAILED)

    def deregister():
        copy.deregister(ServiceID="failed")

    for prepare, change in ((deregister, register), (register, deregister)):
        for position in count(1):
            deregister()
            assert not copy.run_pass()
            prepare()
            if is_cached:
                assert not copy.run_pass()
            else:
                copy.source.services_of.pop("external", None)
            with copy.interrupting(position, change) as made:
                copy.run_pass()
            if not made:
                break
            assert not copy.run_pass()
            assert copy.services().keys() == ({"unchecked", "failed"} if change is register else {"unchecked"})
        assert position > 3


def test_failed_instance_of_a_large_node_arrives_with_its_check(copy):
    copy.register(FAILED)
    for number in range(BATCH):
        copy.register({"Service": {"Service": f"other-{number}"}})

    assert not copy.run_pass()

    assert len(copy.services()) == BATCH + 2


def test_instance_whose_only_check_was_removed_is_copied_at_once(copy):
    copy.register(FAILED)
    copy.run_pass()
    copy.deregister(CheckID="probe")
    del copy.target.after_request

    assert not copy.run_pass()

    assert copy.observer.get("/v1/health/service/failed", {"passing": "1"})
