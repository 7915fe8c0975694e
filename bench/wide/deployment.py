"""One product's server and client agent, loaded with the data of one size."""

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial

from bench.compare.cluster import PATIENCE_S, ComparedCluster, running_cluster
from bench.compare.side import Side
from bench.processes import Failure, OutOfTime, cpu_s, eventually, is_running
from bench.wide import data_set
from bench.wide.clients import Client
from bench.wide.table import objects
from bench.wide.table.steps import Variables

#: Background work that lasts longer than this, such as a Raft snapshot, is not waited for.
_IDLE_WAIT_S_MAX = 1.0
_IDLE_POLL_S = 0.0005


@dataclass(frozen=True, slots=True)
class Deployment:
    """`caller` sends the timed steps, and `operator` all others. Both use the client agent."""

    side: Side
    cluster: ComparedCluster
    pids: list[int]
    variables: Variables
    caller: Client
    operator: Client

    @property
    def management_token(self) -> str:
        return self.cluster.fleet.clients[0].token

    def cpu_s_when_idle(self) -> float:
        """Wait until all threads sleep, and return the CPU time of the processes.

        The work that follows a response thus counts for its request. Also, the clock of a running thread lags.
        """
        try:
            eventually("idle processes", _IDLE_WAIT_S_MAX, lambda: not is_running(self.pids), every_s=_IDLE_POLL_S)
        except OutOfTime:
            raise
        except Failure:
            pass
        return cpu_s(self.pids)


@contextmanager
def deployed(sides: Sequence[Side], scale: int) -> Iterator[list[Deployment]]:
    """Start a cluster for each side, and load them at the same time."""
    with ExitStack() as stack:
        deployments = [stack.enter_context(_started(side)) for side in sides]
        with ThreadPoolExecutor() as pool:
            list(pool.map(partial(_load, scale=scale), deployments))
        yield deployments


@contextmanager
def _started(side: Side) -> Iterator[Deployment]:
    with running_cluster(side.program, side.network, is_consul=side.is_consul, servers=1) as cluster:
        agent = cluster.fleet.clients[0]
        directory = cluster.fleet.directory / "commands"
        directory.mkdir()
        variables = objects.NAMES | {"server_address": cluster.leader().address, "management_token": agent.token}
        with closing(Client(agent, directory)) as caller, closing(Client(agent, directory)) as operator:
            yield Deployment(side, cluster, cluster.pids(), variables, caller, operator)


def _load(deployment: Deployment, scale: int) -> None:
    data_set.load_catalog_and_keys(deployment.cluster, scale)
    own_setup = () if deployment.side.is_consul else objects.OWN_SETUP
    for step in (*objects.SETUP, *data_set.other_objects(scale), *own_setup):
        deployment.operator.send(step, deployment.variables, deployment.management_token)
    # Consul stores coordinates only every 5 s.
    agent = deployment.cluster.fleet.clients[0]
    count = data_set.OTHERS * scale + len(objects.LOCATED_NODES)
    eventually("the coordinates", PATIENCE_S, lambda: len(agent.get("/v1/coordinate/nodes")) >= count, every_s=0.2)
