"""No sequence of commands stops a server, wherever they pause, and pauses change neither the state nor the effects."""

import asyncio
import random
from contextlib import asynccontextmanager
from unittest import mock

import pytest

from rostra.runtime.observability import conditions
from rostra.server.state.commands import COMMANDS
from rostra.server.state.discovery.catalog import Deregister, Register
from rostra.server.state.engine import pacing
from rostra.server.state.engine.effects import Defect, StateReplaced
from rostra.server.state.engine.snapshot import dump
from rostra.server.state.federation.link import SetLink
from rostra.server.state.key_value.kv import DeleteTree, SetKey
from rostra.server.state.key_value.session import CreateSession, DestroySession
from rostra.server.state.key_value.txn import LookAtKey, transact
from rostra.server.state.transfer.restore import ReplaceState, StageState
from tests.support.entries import apply, copy_of, encode_entry
from tests.support.servers import Cluster
from tests.support.state.samples import CLUSTER, SAMPLES
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

#: Commands with cascades and rollbacks, which are mixed in among the samples of all kinds.
CASCADES = (
    DestroySession("holder"),
    Deregister("host"),
    DeleteTree("lock/"),
    transact((DeleteTree("lock/"), LookAtKey("missing", None, ""))),
)


def held_locks(count):
    yield Register("host", "127.0.0.1")
    yield CreateSession("holder", "host", node_checks=())
    for number in range(count):
        yield SetKey(f"lock/{number}", b"", acquire="holder")


def restore_of(store):
    chunks = list(next(filter(None, dump(store))).chunks())
    return [*(StageState("up", number, chunk) for number, chunk in enumerate(chunks)), ReplaceState("up", len(chunks))]


async def commit(node, commands):
    """Commit the commands in one Raft entry, without the leader's checks, and return their results."""
    outcomes = [asyncio.get_running_loop().create_future() for _ in commands]
    for outcome, command in zip(outcomes, commands):
        node.raft.propose_for(outcome, encode_entry(command, cluster_id=node.cluster_id))
    return await asyncio.gather(*outcomes)


@asynccontextmanager
async def idle_server(directory):
    """Yield a server without its periodic tasks, which would write too, and would dial the samples' addresses."""
    others = asyncio.all_tasks()
    async with Cluster(directory, size=1) as cluster:
        server = await cluster.leading()
        await eventually(lambda: server.node.tables.roots.rows)
        server.host.identity.set_join_token_cas = lambda cas: None  # the samples have no real certificates
        tasks = asyncio.all_tasks() - others
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        await commit(server.node, [SetLink("dc9", {"cluster_id": CLUSTER})])
        yield server


def batches(chance, store, disorder):
    """Yield all kinds of commands. Most samples need earlier ones, so each moves by about `disorder` places."""
    places = {kind: place + chance.gauss(0, disorder) for place, kind in enumerate(SAMPLES)}
    samples = [SAMPLES[command.kind] for command in sorted(COMMANDS, key=lambda command: places[command.kind])]
    saved = restore_of(store)
    while samples:
        yield list(held_locks(3))
        if not disorder or chance.random() < 0.7:
            saved = restore_of(store)
        batch = samples[: chance.randint(1, 6)]
        del samples[: len(batch)]
        batch.insert(chance.randint(0, len(batch)), chance.choice(CASCADES))
        if chance.random() < 0.3:
            place = chance.randint(0, len(batch)) if disorder else 0
            batch[place:place] = saved
        yield batch


def comparable(effects):
    """Return the effects of each kind in their order. A restore's effect refers to the tables of its own store."""
    by_kind = sorted(effects, key=lambda effect: type(effect).__name__)
    return [StateReplaced if isinstance(effect, StateReplaced) else effect for effect in by_kind]


@pytest.mark.parametrize(("seed", "disorder"), list(enumerate((0, 1, 3, 10, 1000))))
async def test_pauses_change_nothing_in_any_sequence_of_commands(tmp_path, monkeypatch, seed, disorder):
    async with idle_server(tmp_path) as server:
        node = server.node
        unpaused = copy_of(node.store)
        defects = conditions.defects()
        handle_effects = mock.Mock(wraps=node._note)
        monkeypatch.setattr(node, "_note", handle_effects)
        was_hidden = []
        node.observers.add("test", lambda effects: was_hidden.append(node.store.is_partly_applied))
        accepted = set()

        for batch in batches(random.Random(seed), unpaused, disorder):
            monkeypatch.setattr(pacing, "STEP_WORK", 1 << 30)
            expected = [apply(unpaused, encode_entry(command, cluster_id=node.cluster_id)) for command in batch]
            monkeypatch.setattr(pacing, "STEP_WORK", 0)
            handle_effects.reset_mock()

            results = await commit(node, batch)

            effects = [effect for call in handle_effects.call_args_list for effect in call.args[0]]
            assert [effect for effect in effects if isinstance(effect, Defect)] == []
            assert results == [one.result for one in expected], batch
            assert comparable(effects) == comparable(effect for one in expected for effect in one.effects), batch
            assert (node.store.hash(), node.store.history) == (unpaused.hash(), unpaused.history), batch
            assert node.session_seen.keys() == unpaused.tables.sessions.rows.keys()
            assert not any(was_hidden), batch
            accepted |= {command.kind for command, result in zip(batch, results) if result[0] == "ok"}

        assert conditions.defects() == defects
        assert ReplaceState.kind in accepted
        assert len(accepted) > len(COMMANDS) * (0.5 if disorder else 0.9)


async def test_server_applies_and_replays_a_restore_followed_by_a_large_command(tmp_path):
    async with Cluster(tmp_path, size=1) as cluster:
        node = (await cluster.leading()).node
        await commit(node, [*held_locks(1300), *(SetKey(f"lock/{n}", b"", release="holder") for n in range(1100))])
        *staging, replace = restore_of(node.store)
        await commit(node, staging)

        await commit(node, [replace, DestroySession("holder")])
        await cluster.stop("s1")
        await cluster.start("s1")

        restarted = (await cluster.leading()).node
        assert [row.session for row in restarted.tables.kv.rows.values()] == [""] * 1300
        assert restarted.closed_s("lock/1299")
