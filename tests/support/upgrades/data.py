"""Fills a cluster with each kind of object, and compares its data before and after an upgrade."""

import json
from collections.abc import Mapping
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests.support.processes import ROSTRA, Agent, Done, Ports, Processes, eventually, new_host, run

ISSUER_KEY = ec.generate_private_key(ec.SECP256R1())
#: Reads of what every release stores, and of what only releases with ACLs store.
COMMON_READS = (
    "kv/?recurse",
    "catalog/service/external",
    "health/checks/external",
    "session/list",
    "connect/intentions",
    "connect/ca/roots",
)
SECURED_READS = (
    "acl/tokens",
    "acl/policies",
    "acl/policy/name/readers",
    "acl/roles",
    "acl/auth-methods",
    "acl/binding-rules",
    "config/service-defaults",
    "config/service-resolver",
    "connect/ca/configuration",
    "operator/autopilot/configuration",
    "query",
)


def call(agent: Agent, method: str, path: str, body: Any = None, token: str = "") -> Any:
    """Send a request that must succeed, and return its JSON."""
    answer = agent.api.request(method, f"/v1/{path}{'&' if '?' in path else '?'}token={token}", body)
    assert answer.status == 200, f"{method} {path}: {answer.status} {answer.text}"
    return json.loads(answer.body or "null")


def read_all(agent: Agent, paths: tuple[str, ...], token: str = "") -> dict[str, Any]:
    return {path: call(agent, "GET", path, token=token) for path in paths}


def differences(before: Any, after: Any, where: str = "") -> list[str]:
    """List the values of `before` that `after` lacks or has changed. A later release may add fields."""
    if isinstance(before, dict) and isinstance(after, dict):
        return [d for key, value in before.items() for d in differences(value, after.get(key), f"{where}.{key}")]
    if isinstance(before, list) and isinstance(after, list) and len(before) == len(after):
        return [d for n, pair in enumerate(zip(before, after)) for d in differences(*pair, f"{where}[{n}]")]
    return [] if before == after else [f"{where}: {before!r} became {after!r}"]


def fill(agent: Agent, token: str = "") -> None:
    """Write one of each kind of object that every release stores."""
    call(agent, "PUT", "kv/app/binary?flags=42", bytes(range(256)), token)
    call(agent, "PUT", "kv/secret/password", "pässword".encode(), token)
    service = {"Service": "external", "Port": 443, "Tags": ["v1"], "Meta": {"team": "a"}}
    check = {"CheckID": "up", "Name": "up", "Status": "passing", "ServiceID": "external"}
    node = {"Node": "elsewhere", "Address": "192.0.2.7", "Service": service, "Check": check}
    call(agent, "PUT", "catalog/register", node, token)
    session = call(agent, "PUT", "session/create", {"Node": "elsewhere", "NodeChecks": ["up"], "Name": "holder"}, token)
    assert call(agent, "PUT", f"kv/app/lock?acquire={session['ID']}", b"held", token) is True
    call(agent, "POST", "connect/intentions", {"SourceName": "web", "DestinationName": "api", "Action": "allow"}, token)


def restart(processes: Processes, agent: Agent, version: Mapping[str, str]) -> None:
    agent.process.stop()
    agent.env = {**processes.env, **version}
    agent.process = processes.start([*ROSTRA, *agent.argv], env=version)


def init(
    processes: Processes, name: str, ports: Ports, version: Mapping[str, str], join: str = ""
) -> tuple[Agent, Done]:
    """Set up a host with `rostra init` and start its agent. Returns the agent and the output of `init`."""
    host = new_host()
    config = processes.directory / f"{name}.d"
    data = processes.directory / name
    config.mkdir()
    numbers = {"http": ports.http, "dns": ports.dns, "server": ports.server, "serf_lan": ports.serf}
    (config / "ports.json").write_text(json.dumps({"client_addr": host, "ports": numbers}))
    env = {**processes.env, **version, "CONSUL_HTTP_ADDR": f"{host}:{ports.http}"}
    flags = [f"-node={name}", f"-bind={host}", f"-config-dir={config}", f"-data-dir={data}"]
    done = run([*ROSTRA, "init", *flags, *([f"-join={join}"] if join else [])], env=env, timeout_s=40)
    assert done.status == 0, done.err
    argv = ["agent", f"-config-dir={config}"]
    agent = Agent(name, host, ports, processes.start([*ROSTRA, *argv], env=version), argv, data, env)
    eventually(f"{name} knows a leader", agent.answers, 30)
    return agent, done


def fill_secured(server: Agent, management: str) -> str:
    """Write ACL objects, configuration entries and a rotated CA. Returns a token that may only read below `app/`."""

    def put(path: str, body: Any) -> Any:
        return call(server, "PUT", path, body, management)

    put("acl/policy", {"Name": "readers", "Rules": 'key_prefix "app/" { policy = "read" }'})
    put("acl/role", {"Name": "reading", "Policies": [{"Name": "readers"}]})
    reader = put("acl/token", {"Description": "reader", "Roles": [{"Name": "reading"}], "ExpirationTTL": "12h"})
    public_key = ISSUER_KEY.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    method = {"JWTValidationPubKeys": [public_key], "JWTSupportedAlgs": ["ES256"], "ClaimMappings": {"sub": "name"}}
    put("acl/auth-method", {"Name": "jobs", "Type": "jwt", "Config": method})
    put("acl/binding-rule", {"AuthMethod": "jobs", "BindType": "role", "BindName": "reading"})
    put("config", {"Kind": "service-defaults", "Name": "external", "Protocol": "http"})
    put("config", {"Kind": "service-resolver", "Name": "external", "ConnectTimeout": "7s"})
    call(server, "POST", "query", {"Name": "nearest", "Service": {"Service": "external"}}, management)
    server.said("connect", "ca", "rotate", f"-token={management}")
    return str(reader["SecretID"])
