"""Wait until servers are healthy and checks pass, and list the instances that a rolling play must spare."""

from __future__ import annotations

import time
from collections.abc import Sequence

from ansible_collections.rostra.rostra.plugins.module_utils.api import Api, Refused, explained
from ansible_collections.rostra.rostra.plugins.module_utils.batch import Answers, Batch, Fields

SERVERS_TIMEOUT_S = 60
POLL_S = 0.25


def await_checks(api: Api, nodes: Sequence[Fields]) -> Answers:
    """Return the `passing` checks of each node, once those in its request have passed for `hold` seconds.

    A check that fails after `timeout` seconds is an error. With `may_be_gone`, a removed check is not awaited.
    """
    began = time.monotonic()
    passing_since = {node["name"]: began for node in nodes}
    answers: Answers = {}
    while True:
        for node in (node for node in nodes if node["name"] not in answers):
            name = node["name"]
            checks = {one["CheckID"]: one for one in api.ask("GET", ["health", "node", name]) or ()}
            passing = sorted(check for check, one in checks.items() if one["Status"] == "passing")
            awaited = [check for check in node.get("passing", ()) if check in checks or not node["may_be_gone"]]
            failing = [check for check in awaited if check not in passing]
            now = time.monotonic()
            if not failing and now - passing_since[name] >= int(node.get("hold", 0)):
                answers[name] = {"passing": passing}
            elif failing and now - began >= int(node["timeout"]):
                why = [f"{check} ({checks.get(check, {}).get('Output', 'not found')[:200]})" for check in failing]
                answers[name] = {"error": f"these checks of {name} do not pass: {', '.join(why)}"}
            elif failing:
                passing_since[name] = now
        if len(answers) == len(passing_since):
            return answers
        time.sleep(POLL_S)


def await_nodes(batch: Batch) -> Answers:
    return await_checks(batch.api, batch.nodes)


def await_servers(batch: Batch) -> Answers:
    """Wait until all servers but the `excused` ones are healthy, and each node that `votes` is a voter."""
    until = time.monotonic() + SERVERS_TIMEOUT_S
    batch.api.ready_s = 0
    while True:
        try:
            state = batch.api.ask("GET", ["operator", "autopilot", "state"])
            problems = {node["name"]: server_problem(state, node) for node in batch.nodes}
        except Refused as error:
            problems = {node["name"]: explained(error) for node in batch.nodes}
        if not any(problems.values()) or time.monotonic() > until:
            break
        time.sleep(1)
    remedy = (
        "Check its log (journalctl -u rostra-server), restore or remove it (rostra force-leave), and run the play again"
    )
    return {name: {"error": f"after one minute, {why}. {remedy}"} if why else {} for name, why in problems.items()}


def server_problem(state: Fields, node: Fields) -> str:
    """Return why autopilot's state does not satisfy a node's request, or ""."""
    servers = state["Servers"].values()
    unhealthy = {server["Name"]: server.get("Reason") for server in servers if not server["Healthy"]}
    if unexcused := sorted(unhealthy.keys() - set(node["excused"])):
        reasons = "; ".join(filter(None, map(unhealthy.get, unexcused)))
        return f"{', '.join(unexcused)} is not healthy" + (f" ({reasons})" if reasons else "")
    if not state["Healthy"] and not unhealthy:
        return "the servers are not healthy"
    if node["votes"] and not any(one["Name"] == node["name"] and one["ID"] in state["Voters"] for one in servers):
        return "this server is not a voter"
    return ""


def list_instances(batch: Batch) -> Answers:
    """Answer with the services that have a usable instance at the node, each with the number of such nodes."""
    answers: Answers = {node["name"]: {"services": {}} for node in batch.nodes}
    for service in batch.api.ask("GET", ["catalog", "services"]) or ():
        instances = batch.api.ask("GET", ["health", "service", service]) or ()
        names = {
            one["Node"]["Node"] for one in instances if all(check["Status"] != "critical" for check in one["Checks"])
        }
        for name in names & answers.keys():
            answers[name]["services"][service] = len(names)
    return answers
