"""The commands that the history prints work as typed, and undo nothing else."""

import re
import shlex

import pytest

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


@pytest.fixture(scope="module")
def agent(module_processes):
    agent = module_processes.dev("history")
    agent.said("history", "enable", "app/")
    return agent


def follow_hint(agent, done):
    (command,) = re.findall(r": rostra (.* rollback .*)", done.out + done.err)
    assert "-datacenter=dc1" in command
    return agent.rostra(*shlex.split(command))


def undo_last_change(agent):
    preview = follow_hint(agent, agent.rostra("history", "list", "-datacenter=dc1"))
    return follow_hint(agent, preview)


def test_deleted_tree_comes_back_and_undoing_that_spares_later_work(agent):
    for key in ("app/a b/1", "app/a b/2"):
        agent.said("kv", "put", key, "old")
    agent.said("kv", "delete", "-recurse", "app/a b/")
    mistaken = agent.rostra("kv", "rollback", "-to=0s", "app/a b/")
    assert mistaken.status == 1, mistaken
    assert "add -recurse" in mistaken.err, mistaken
    rolled_back = undo_last_change(agent)
    assert agent.said("kv", "get", "app/a b/2") == "old\n"
    agent.said("kv", "put", "app/a b/later", "new")
    refused = follow_hint(agent, rolled_back)
    assert refused.status == 1, refused
    assert "app/a b/later" in refused.err, refused


def test_wrong_intention_and_entry_are_undone(agent):
    agent.said("intention", "create", "-deny", "*", "db")
    agent.said("intention", "create", "-replace", "-allow", "*", "db")
    undo_last_change(agent)
    assert agent.rostra("intention", "check", "web", "db").out == "Denied\n"
    agent.api.put("/v1/config", {"Kind": "service-defaults", "Name": "db"}).json()
    undo_last_change(agent)
    assert agent.api.get("/v1/config/service-defaults/db").status == 404
