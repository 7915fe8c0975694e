"""The progress output of the two CA rotations."""

import pytest

from rostra.cli import rotation_progress
from rostra.cli.api import Client
from rostra.cli.rotation_progress import POLLS_BEFORE_WARNING

ROOTS = [
    {"ID": "aa:bb:cc:dd:ee", "Role": "former", "TrustedUntil": "2030-01-04T00:00:00Z"},
    {"ID": "11:22:33:44:55", "Role": "active", "TrustedUntil": "2040-01-01T00:00:00Z"},
]


def mesh_status(step, *nodes):
    stragglers = [{"Node": node, "Holder": "", "Why": "is behind"} for node in nodes]
    return {"Step": step, "Stragglers": stragglers, "More": 0, "CrossSigned": True, "Roots": ROOTS}


def cluster_status(step, *nodes):
    awaited = [{"Node": node, "Status": "alive", "Version": "0.2.0", "Role": "client"} for node in nodes]
    return {"Step": step, "Awaited": awaited, "More": 0, "TrustsSecret": False}


ROTATIONS = {
    "connect ca rotate": (mesh_status, "distributing", "renewing", "retiring"),
    "operator cluster-ca rotate": (cluster_status, "known", "used", ""),
}


@pytest.fixture(params=ROTATIONS)
def rotate(request, agent, rostra_cli, monkeypatch):
    """Run a rotation whose two steps each wait for these nodes, poll by poll. Return the lines that it prints."""
    status, *steps, last = ROTATIONS[request.param]
    agent.on("PUT", "/v1/connect/ca/rotation", True)
    agent.on("PUT", "/v1/operator/cluster-ca/rotate", True)
    agent.headers["X-Rostra-Rotation"] = "begun"

    def run(polls):
        statuses = [*(status(step, *nodes) for step in steps for nodes in polls), status(last)]
        monkeypatch.setattr(Client, "poll", lambda *_: iter(statuses))
        done = rostra_cli(*request.param.split())
        assert done.status == 0, done
        assert done.out.splitlines()[-1].startswith("Rotation complete.")
        return (done.out + done.err).splitlines()

    return run


def test_a_healthy_rotation_counts_nodes_and_does_not_warn(rotate, monkeypatch):
    shown = []
    monkeypatch.setattr(rotation_progress, "progress", shown.append)
    lines = rotate([("c1", "c2", "c3"), ("c1", "c2"), ("c1",)])
    assert [text[:6] for text in shown] == ["0 of 3", "1 of 3", "2 of 3"] * 2
    assert not [line for line in lines if "c1" in line or "upgrade" in line or "-force" in line]


def test_a_stalled_rotation_names_each_node_once(rotate):
    lines = rotate([("c1", "c2", "c3")] * POLLS_BEFORE_WARNING + [("c1", "c2"), ("c1",), ("c1", "c2")])
    assert [line[12:14] for line in lines if line.startswith("Waiting for ")] == ["c1", "c2"]
    assert len(lines) == len(set(lines))


def test_the_plan_describes_the_rotation_and_changes_nothing(agent, rostra_cli):
    more = {"Provider": "consul", "MakesRoots": True, "Health": "passing", "Alarms": []}
    more["Bundles"] = [{"Count": count, "Roots": [], "Nodes": ["n"]} for count in (3, 2)]
    more["Roots"] = [root | {"Key": "ec", "IntermediateEnds": "-"} for root in ROOTS]
    agent.on("GET", "/v1/connect/ca/status", mesh_status("", "c1") | more)
    out = rostra_cli("connect", "ca", "rotate", "-plan").out
    assert "Create a new root to replace 11:22:33:44" in out
    assert "Intermediate ends\naa:bb:cc:dd  former" in out
    assert "Bundle   Count  Nodes\n" in out
    assert "to 5 node(s)" in out
    assert "A rotation would wait for:\n  c1: its agent is behind\n" in out
    assert [asked.method for asked in agent.asked] == ["GET"]
