"""Measures the rate at which a client agent answers the recorded requests of a real program."""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from random import Random

from bench.compare import recording, teams, wrk
from bench.compare.cluster import Place
from bench.compare.loads import Request
from bench.compare.recording import Recorded
from bench.compare.samples import Run, Sample, Sampler
from bench.compare.side import Side
from bench.processes import HTTP, Failure, Node

_PREPARED_PER_S = 16_000


@dataclass(frozen=True, slots=True)
class ReplayRate:
    """Each client repeats the recording `name` in its order, without pauses, with its own token, keys and services."""

    name: str
    clients: int

    @contextmanager
    def __call__(self, side: Side) -> Iterator[Sampler]:
        cluster = side.cluster
        requests = recording.read(self.name)
        agent = cluster.node(Place.CLIENT)
        address = f"{agent.address}:{HTTP}"
        session = json.loads(agent.put("/v1/session/create", {"Checks": [], "LockDelay": "1ms"}))["ID"]
        names = [{"team": teams.name(team), "agent": address, "session": session} for team in range(self.clients)]
        for own in names:
            agent.put(f"/v1/kv/{recording.LOCK.replace('<team>', own['team'])}?acquire={session}")
        _verify(replace(agent, token=teams.TOKENS[0]), requests, recording.one_round(requests, names[0], Random(0)))

        def load(client: int, random: Random) -> Iterator[Request]:
            while True:
                yield from recording.one_round(requests, names[client], random)

        headers = wrk.token_headers(teams.TOKENS[: self.clients])
        has_404 = any(one.status == 404 for one in requests)
        clients = wrk.Clients(load, headers, allows_404=has_404, prepared_per_s=_PREPARED_PER_S)

        def sample(run: Run) -> Sample:
            cluster.node(Place.CLIENT)  # connects the agent to a follower again, if the leader has changed
            _deregister_services(agent)  # a run ends in the middle of a round
            return wrk.send(clients, address, run.only_for(side.name), cluster.pids())

        yield sample
        _deregister_services(agent)
        agent.put(f"/v1/session/destroy/{session}")


def _verify(agent: Node, recorded: Sequence[Recorded], requests: Iterator[Request]) -> None:
    """Check that one round gets the recorded statuses, because wrk cannot tell which 404 is expected."""
    for expected, request in zip(recorded, requests):
        status, body, _ = agent.ask(*request)
        if status != expected.status:
            raise Failure(f"{request.method} {request.path}: {status} instead of {expected.status}: {body[:200]!r}")


def _deregister_services(agent: Node) -> None:
    for service_id in agent.get("/v1/agent/services"):
        agent.put(f"/v1/agent/service/deregister/{service_id}")
