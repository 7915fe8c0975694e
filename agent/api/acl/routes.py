"""The table of ACL routes. If ACLs are disabled, every route responds with an error that says so, as in Consul."""

from functools import wraps

from msgspec.structs import replace

from rostra.agent.api.acl.permission_checks import authorize, explain, who_can
from rostra.agent.api.acl.policies import (
    delete_policy,
    policies,
    policy,
    policy_by_name,
    preview_template,
    set_policy,
    template,
    templates,
)
from rostra.agent.api.acl.replication import replication
from rostra.agent.api.acl.roles import delete_role, role, role_by_name, roles, set_role
from rostra.agent.api.acl.tokens import (
    bootstrap,
    clone_token,
    delete_token,
    legacy_token,
    own_token,
    set_token,
    token,
    tokens,
)
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import May, anybody, at_servers, once_read
from rostra.agent.http.errors import HttpError
from rostra.agent.http.parameters import (
    parameters,
    read_parameters,
)
from rostra.agent.http.routing import Handler, Request, Response, Route
from rostra.server.state.access.acl import (
    RULES_BYTES_MAX,
)

#: JSON may take six bytes for each byte of the rules.
_POLICY_BODY_BYTES_MAX = 8 * RULES_BYTES_MAX


def _enabled(handler: Handler) -> Handler:
    @wraps(handler)
    async def handle(request: Request, agent: Agent) -> Response:
        if not agent.config.acl_enabled:
            raise HttpError(401, "ACL support disabled")
        return await handler(request, agent)

    return handle


#: Bootstrapping needs access to the datacenter itself. So does an OIDC login, which keeps state on a server.
_NOT_FORWARDED = ("/v1/acl/bootstrap", "/v1/acl/oidc/")


def routes(*table: tuple[str, str, Handler, May, str]) -> tuple[Route, ...]:
    """Return the ACL routes, built from (method, path, handler, permission check, parameters)."""
    found = []
    for method, path, handler, may, names in table:
        is_read = method == "GET" and may is at_servers and handler not in (explain, who_can)
        query = read_parameters(names) if is_read else parameters(names)
        forwards = not path.startswith(_NOT_FORWARDED)
        repeatable = is_read and not path.startswith("/v1/acl/token")  # a token's secret comes from an RPC method
        route = Route(method, path, _enabled(handler), may, query=query, forwards=forwards, repeatable=repeatable)
        found.append(replace(route, body_bytes_max=_POLICY_BODY_BYTES_MAX) if handler is set_policy else route)
    return tuple(found)


ROUTES = routes(
    ("PUT", "/v1/acl/bootstrap", bootstrap, at_servers, ""),
    ("GET", "/v1/acl/replication", replication, anybody, ""),
    ("GET", "/v1/acl/policies", policies, at_servers, ""),
    ("PUT", "/v1/acl/policy", set_policy, at_servers, ""),
    ("GET", "/v1/acl/policy/{id}", policy, at_servers, ""),
    ("PUT", "/v1/acl/policy/{id}", set_policy, at_servers, "cas"),
    ("DELETE", "/v1/acl/policy/{id}", delete_policy, at_servers, "cas"),
    ("GET", "/v1/acl/policy/name/{name}", policy_by_name, at_servers, ""),
    ("GET", "/v1/acl/roles", roles, at_servers, "policy"),
    ("PUT", "/v1/acl/role", set_role, at_servers, ""),
    ("GET", "/v1/acl/role/{id}", role, at_servers, ""),
    ("PUT", "/v1/acl/role/{id}", set_role, at_servers, "cas"),
    ("DELETE", "/v1/acl/role/{id}", delete_role, at_servers, "cas"),
    ("GET", "/v1/acl/role/name/{name}", role_by_name, at_servers, ""),
    ("GET", "/v1/acl/tokens", tokens, at_servers, "authmethod policy role servicename"),
    ("PUT", "/v1/acl/token", set_token, at_servers, ""),
    ("GET", "/v1/acl/token/self", own_token, at_servers, ""),
    ("GET", "/v1/acl/token/{id}", token, at_servers, "expanded"),
    ("PUT", "/v1/acl/token/{id}", set_token, at_servers, "cas"),
    ("DELETE", "/v1/acl/token/{id}", delete_token, at_servers, "cas"),
    ("PUT", "/v1/acl/token/{id}/clone", clone_token, at_servers, ""),
    ("GET", "/v1/acl/templated-policies", templates, anybody, ""),
    ("GET", "/v1/acl/templated-policy/name/{name}", template, anybody, ""),
    ("POST", "/v1/acl/templated-policy/preview/{name}", preview_template, anybody, ""),
    ("GET", "/v1/acl/explain", explain, at_servers, "accessor resource verb name"),
    ("GET", "/v1/acl/who-can", who_can, at_servers, "resource verb name"),
    ("POST", "/v1/internal/acl/authorize", authorize, once_read, ""),
    ("POST", "/v1/acl/rules/translate", legacy_token, anybody, ""),
    ("GET", "/v1/acl/rules/translate/{id}", legacy_token, anybody, ""),
    ("PUT", "/v1/acl/create", legacy_token, anybody, ""),
    ("PUT", "/v1/acl/update", legacy_token, anybody, ""),
    ("PUT", "/v1/acl/destroy/{id}", legacy_token, anybody, ""),
    ("GET", "/v1/acl/info/{id}", legacy_token, anybody, ""),
    ("PUT", "/v1/acl/clone/{id}", legacy_token, anybody, ""),
    ("GET", "/v1/acl/list", legacy_token, anybody, ""),
)
