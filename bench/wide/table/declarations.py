"""The routes, commands and kinds of DNS lookup that Rostra declares, and those that Consul 1.8.7 has too."""

import re
from functools import cache

from dnslib import QTYPE

from bench.wide.table.steps import Cli, Dns, Http, Step
from rostra.agent.api.routes import all_routes
from rostra.agent.http.routing import Route, Router
from rostra.cli.command import Command
from rostra.cli.main import NOUNS, commands_of
from rostra.dns.name import Kind, parse_name, parse_zone

#: Regular expressions for the declarations that Consul 1.8.7 has. A new declaration matches none, and is Rostra's own.
IN_CONSUL = (
    r"\w+ /v1/acl/(policy|role|token|auth-method|binding-rule)(/\{\w+\}|/name/\{name\}|/self|/\{id\}/clone)?",
    r"\w+ /v1/acl/(policies|roles|tokens|auth-methods|binding-rules|bootstrap|replication|login|logout)",
    r"\w+ /v1/acl/(create|update|destroy|info|clone|list|rules/translate)(/\{id\})?",
    r"\w+ /v1/agent/(self|host|members|metrics|monitor|reload|leave|maintenance|services|checks)",
    r"\w+ /v1/agent/(join|force-leave|token|service|health/service/(id|name))/\{\w+\}",
    r"PUT /v1/agent/(service|check)/(register|(deregister|maintenance|pass|warn|fail|update)/\{id\})",
    r"\w+ /v1/agent/connect/(authorize|ca/roots|ca/leaf/\{service\})",
    r"\w+ /v1/catalog/(nodes|services|datacenters|register|deregister)",
    r"GET /v1/catalog/(service|connect|node|node-services|gateway-services)/\{\w+\}",
    r"\w+ /v1/(config|config/\{entry\}|discovery-chain/\{service\})",
    r"\w+ /v1/connect/(ca/(roots|configuration)|intentions(/match|/check|/\{intention\})?)",
    r"\w+ /v1/coordinate/(nodes|node/\{node\}|datacenters|update)",
    r"\w+ /v1/event/(list|fire/\{name\})",
    r"GET /v1/health/(service|connect|ingress|node|checks|state)/\{\w+\}",
    r"\w+ /v1/internal/(acl/authorize|federation-states(/mesh-gateways)?|federation-state/\{name\})",
    r"GET /v1/internal/ui/(nodes|services|(node|gateway-services-nodes)/\{\w+\})",
    r"\w+ /v1/(kv/\{key\}|txn|snapshot|status/(leader|peers))",
    r"\w+ /v1/operator/(keyring|raft/configuration|autopilot/(configuration|health))|DELETE /v1/operator/raft/peer",
    r"\w+ /v1/query(/\{query\}(/execute|/explain)?)?",
    r"\w+ /v1/session/(create|list|(destroy|renew|info|node)/\{\w+\})",
    r"rostra acl (policy|role|token|auth-method|binding-rule) (create|read|update|delete|list|clone)",
    r"rostra acl (bootstrap|set-agent-token)",
    r"rostra (agent|debug|event|exec|force-leave|info|join|keygen|keyring|leave|lock|login|logout|maint|members)",
    r"rostra (monitor|reload|rtt|validate|version|watch)",
    r"rostra (catalog (datacenters|nodes|services)|services (register|deregister))",
    r"rostra (config (delete|list|read|write)|intention (check|create|delete|get|match))",
    r"rostra connect (ca (get|set)-config|envoy|expose|proxy)",
    r"rostra (kv (delete|export|get|import|put)|snapshot (inspect|restore|save)|tls (ca|cert) create)",
    r"rostra operator (raft (list-peers|remove-peer)|autopilot (get|set)-config)",
    r"DNS (service|node|addr|connect|ingress|query|apex|unknown|reverse|outside)",
)


@cache
def routes() -> dict[str, Route]:
    return {f"{route.method} {route.path}": route for route in all_routes()}


@cache
def commands() -> dict[str, Command]:
    return {f"rostra {noun} {words}".strip(): one for noun in NOUNS for words, one in commands_of(noun).items()}


def all_declarations() -> list[str]:
    return [*routes(), *commands(), *(f"DNS {kind.value}" for kind in Kind)]


def is_in_consul(declaration: str) -> bool:
    return any(re.fullmatch(pattern, declaration) for pattern in IN_CONSUL)


def declaration_of(step: Step) -> str:
    """Return the declaration that serves a step. Raises LookupError if there is none."""
    match step:
        case Http():
            found = _router().find(step.path.partition("?")[0])
            if found and step.method in found.routes:
                return f"{step.method} {found.routes[step.method].path}"
        case Cli():
            if names := [name for name in commands() if f"{step} ".startswith(f"{name} ")]:
                return max(names, key=len)
        case Dns():
            labels = tuple(step.name.split("."))
            lookup = parse_name(labels, getattr(QTYPE, step.record_type), (parse_zone("consul"),), "dc1")
            return f"DNS {lookup.kind.value}"
    raise LookupError(f"nothing is declared for {step}")


@cache
def _router() -> Router:
    return Router(all_routes())
