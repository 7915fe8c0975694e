"""`rostra doctor`: what is wrong on this host, and how to mend it. It needs no agent that runs.

`agent/doctor/` has the tests. Here is what only the CLI can do: ask the agent over HTTP, and tell the findings.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rostra.cli.api import ApiError, Client, client_for, path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed
from rostra.cli.output import say
from rostra.cli.proxy import proxies_of
from rostra.runtime.client_settings import address_from

if TYPE_CHECKING:
    from rostra.agent.config import Config
    from rostra.agent.doctor.facts import Api
    from rostra.agent.doctor.findings import Finding
    from rostra.agent.tokens import Tokens

CONFIG_DIR = "/etc/rostra.d"
#: One answer of the agent.
ANSWER_S = 2.0
CANNOT_RUN = 2
_CONFIG = (".json", ".hcl")


def _doctor(call: Call) -> int:
    from rostra.runtime import log

    with log.only("err"):  # parts of the agent tell what the findings say, too
        return _examined(call)


def _examined(call: Call) -> int:
    from rostra.agent.doctor.examine import gather, read_configuration
    from rostra.agent.doctor.findings import FAULT, examine

    given = [*call["config-dir"], *call["config-file"]]
    _check_access(given or [CONFIG_DIR])
    if not given and os.path.isdir(CONFIG_DIR) and any(one.endswith(_CONFIG) for one in os.listdir(CONFIG_DIR)):
        given = [CONFIG_DIR]
    argv = [f"-config-{'dir' if os.path.isdir(one) else 'file'}={one}" for one in given] or ["-dev"]
    config, problems, https_problem = read_configuration(argv)
    if config is not None and not config.dev:
        _check_access([config.data_dir])

    def ask_agent() -> tuple[Api | None, tuple[str, ...]]:
        assert config is not None
        return _ask_agent(config, call.flags)

    findings = examine(gather(config, given, problems, https_problem, ask_agent))
    faults = [one for one in findings if one.status == FAULT]
    shown = {
        "Node": config.node_name if config is not None else "",
        "Healthy": not faults,
        "Findings": [_as_json(one) for one in findings],
    }
    if not call.said_as_json(shown):
        _tell(findings)
    return 1 if faults else 0


def _check_access(places: list[str]) -> None:
    for place in places:
        if not os.path.exists(place):
            parents = [str(parent) for parent in Path(place).absolute().parents]
            if all(os.access(parent, os.X_OK) for parent in parents if os.path.exists(parent)):
                continue  # it is not there, which is a finding
        elif os.access(place, os.R_OK | (os.X_OK if os.path.isdir(place) else 0)):
            continue
        raise Failed(f"{place}: this user may not look into it; run rostra doctor as root", CANNOT_RUN)


def _as_json(one: Finding) -> dict[str, str]:
    return {"Name": one.name, "Status": one.status, "Tested": one.holds, "Found": one.found, "Mend": one.mend}


def _tell(findings: list[Finding]) -> None:
    from rostra.agent.doctor.findings import FAULT, UNKNOWN

    width = max(len(one.name) for one in findings)
    for one in findings:
        if one.status != UNKNOWN:
            mark = "FAULT" if one.status == FAULT else "note" if one.found else "ok"
            say(f"{mark:<5}  {one.name:<{width}}  {one.found or one.holds}")
        if one.mend:
            say(f"{'':<5}  {'':<{width}}  To mend it: {one.mend}")
    if unknown := [one.name for one in findings if one.status == UNKNOWN]:
        say("", f"Nothing can be said of: {', '.join(unknown)}")
    faults = sum(one.status == FAULT for one in findings)
    say("", f"{faults or 'No'} fault{'' if faults == 1 else 's'}")


# -- the agent ---------------------------------------------------------------------------------------------------------


def _ask_agent(config: Config, flags: Mapping[str, Any]) -> tuple[Api | None, tuple[str, ...]]:
    """What it answers, and the servers that it names. None where nobody has said how to ask it."""
    from rostra.agent.doctor.facts import Api

    client = _client(config, flags)
    if client is None:
        return None, ()
    try:
        about = client.get(path("agent", "version"))
    except Failed as e:
        return Api(client.address, error=str(e)), ()
    api = Api(client.address, version=str(about.get("Rostra", "")))
    if isinstance(fast_path := about.get("HTTPFastPath"), dict):
        problem, settings = str(fast_path.get("Problem", "")), tuple(map(str, fast_path.get("DisabledBy") or ()))
        api = api._replace(fast_path_problem=problem, fast_path_disabled_by=settings)
    if isinstance(consul_api := about.get("ConsulAPI"), dict):
        counts = consul_api["Differences"]
        differences = tuple((one["Count"], one["Route"], one["UserAgent"], one["Difference"]) for one in counts)
        api = api._replace(consul_api=consul_api["Setting"], api_differences=differences)
    leader = ""
    peers: tuple[str, ...] = ()
    try:
        leader = str(client.get(path("status", "leader")))
        peers = tuple(map(str, client.get(path("status", "peers"))))
    except Failed:
        pass  # no server answers the agent
    # While the agent is away, anybody may listen at its port: tokens go to its socket alone.
    if not client.address.startswith("unix://"):
        return _with_proxies(api._replace(leader=leader), client), peers
    tokens = _tokens(config)
    is_known, lacks = _rights(config, client, tokens) if config.acl_enabled and leader else (None, ())
    own = client if flags["token"] or flags["token-file"] else client.with_token(tokens.agent)
    api = api._replace(leader=leader, token_is_known=is_known, lacks=lacks)
    return _with_proxies(api, own), peers


def _client(config: Config, flags: Mapping[str, Any]) -> Client | None:
    """To the agent of this configuration, by its socket where it has one."""
    from rostra.agent.doctor.host import http_address, listens
    from rostra.agent.node_settings import api_socket

    own = dict(flags)
    if not own["http-addr"] and not address_from(os.environ):
        socket = api_socket(config.data_dir)
        own["http-addr"] = f"unix://{socket}" if listens(socket) else http_address(config)
        if not own["http-addr"]:
            return None
    client = client_for(own)
    client.silent_s = ANSWER_S
    return client


def _tokens(config: Config) -> Tokens:
    """Those of the agent."""
    from rostra.agent.node_settings import keeps_tokens
    from rostra.agent.tokens import Tokens

    tokens = Tokens(Path(config.data_dir) if keeps_tokens(config) else None)
    tokens.follow(config)
    return tokens


def _rights(config: Config, client: Client, tokens: Tokens) -> tuple[bool | None, tuple[str, ...]]:
    """(whether the servers know the agent's token, what it lacks)."""
    wanted = [(tokens.agent, "node", config.node_name)]
    for definition in config.services:
        token = tokens.of_service(str(definition.value.get("token", "")), from_file=True)
        wanted.append((token, "service", str(definition.value["name"])))
    lacks: list[str] = []
    for token in dict.fromkeys(token for token, _, _ in wanted):
        asked = [{"Resource": what, "Access": "write", "Segment": name} for by, what, name in wanted if by == token]
        body = json.dumps(asked).encode()
        by = client.with_token(token)
        try:
            answers = by.decoded(by.request("POST", path("internal", "acl", "authorize"), body=body))
        except ApiError as e:
            return (False, ()) if e.code == 403 else (None, ())
        except Failed:
            return None, ()
        lacks += [f"{one['Resource']}:write on {one['Segment']}" for one in answers if not one["Allow"]]
    return True, tuple(lacks)


def _with_proxies(api: Api, client: Client) -> Api:
    try:
        found = proxies_of(client)
    except Failed:
        found = []
    closed = {one["ID"]: one["TokenProblem"] for one in found if one.get("TokenProblem")}
    return api._replace(
        proxies=tuple((proxy_id, port) for proxy_id, port in _proxies(client) if proxy_id not in closed),
        envoy_problems=tuple(
            f"{one['ID']}: {text}" for one in found if one["ID"] not in closed for text in one["Problems"]
        ),
        proxy_token_problems=tuple((f"{i} is closed because {why['Reason']}", why["Fix"]) for i, why in closed.items()),
    )


def _proxies(client: Client) -> tuple[tuple[str, int], ...]:
    """Those of this agent's services: (id, port)."""
    try:
        services = client.get(path("agent", "services")).values()
    except Failed:
        return ()
    return tuple((one["ID"], one["Port"]) for one in services if one.get("Kind") == "connect-proxy")


COMMANDS = {
    "": Command(
        "doctor [options]",
        "Looks for what is wrong on this host, and says how to mend it",
        _doctor,
        (
            Flag("config-dir", f"Directory of the agent's configuration. Default: {CONFIG_DIR}. Repeatable.", "texts"),
            Flag("config-file", "File of the agent's configuration. Repeatable.", "texts"),
            FORMAT,
        ),
        reach="agent",
        takes=0,
        text="Run it as root, or as the user who runs the agent, which need not run. Nothing is changed.\n"
        "The exit status is 0 where nothing is wrong, 1 where something is, and 2 where it may not look.\n"
        "docs/operate/troubleshooting.md explains each test.",
    )
}
