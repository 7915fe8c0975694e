"""The ACL rules of service identities, node identities and templated policies.

Each is a template that is filled in with a name. The templates `service` and `node` are the service and node identities
of Consul's tokens and roles. The `builtin/` templates are Consul's templated policies
(https://developer.hashicorp.com/consul/docs/secure/acl/policy), some of which take no name.
"""

import json
import re
from collections.abc import Mapping

from rostra.acl.rules import Grant, read_rules
from rostra.wire.values.shell import shell_words

_READS_ALL = {"service_prefix": {"": {"policy": "read"}}, "node_prefix": {"": {"policy": "read"}}}
_DNS = _READS_ALL | {"query_prefix": {"": {"policy": "read"}}}
_NOMAD = {
    "agent_prefix": {"": {"policy": "read"}},
    "node_prefix": {"": {"policy": "read"}},
    "service_prefix": {"": {"policy": "write"}},
}
#: Consul's rule for the name in an identity or a templated policy.
NAME = re.compile(r"[a-z0-9]([a-z0-9_-]{0,254}[a-z0-9])?")
#: From feature level 12, the templates for a node take every name that a node can have, such as a full host name.
_NODE_NAME = re.compile(r"[A-Za-z0-9_.-]{1,256}")
#: Consul's template takes no name. With one, it has the rules for that node, which stored tokens may rely on.
NOMAD_CLIENT = "builtin/nomad-client"
#: The templates that need no name.
NAMELESS: dict[str, Mapping[str, object]] = {
    "builtin/dns": _DNS,
    "builtin/nomad-server": {"acl": "write", **_NOMAD},
    NOMAD_CLIENT: _NOMAD | {"key_prefix": {"": {"policy": "read"}}},
}
WITH_NAME = ("builtin/service", "builtin/node", "builtin/api-gateway", NOMAD_CLIENT)
#: The template that defines each type of identity.
IDENTITIES = {"service": "builtin/service", "node": "builtin/node"}
_FOR_NODES = ("node", "builtin/node", NOMAD_CLIENT)
TEMPLATES = tuple(dict.fromkeys((*WITH_NAME, *NAMELESS)))
DESCRIPTIONS = {
    "builtin/service": "Register a service and its sidecar, and discover all services.",
    "builtin/node": "Register a node, and read all services.",
    "builtin/api-gateway": "Run an API gateway.",
    NOMAD_CLIENT: "Run a Nomad client.",
    "builtin/dns": "Answer DNS queries for all nodes, services and prepared queries.",
    "builtin/nomad-server": "Run a Nomad server.",
}


def rules_of(template: str, name: str = "") -> Mapping[str, object]:
    """Return the rules of an identity or templated policy, in the form of a parsed policy."""
    template = IDENTITIES.get(template, template)
    write = {"policy": "write"}
    if template in NAMELESS and not (name and template in WITH_NAME):
        return NAMELESS[template]
    if template == "builtin/service":
        return {"service": {name: write, f"{name}-sidecar-proxy": write}, **_READS_ALL}
    if template == "builtin/node":
        return {"node": {name: write}, "service_prefix": {"": {"policy": "read"}}}
    if template == "builtin/api-gateway":
        return {"mesh": "read", "service": {name: write}, **_READS_ALL}
    if template == NOMAD_CLIENT:
        return {"agent": {name: {"policy": "read"}}, "node": {name: write}, "service_prefix": {"": write}}
    return {}  # a newer version's template, during a rolling upgrade


def grants_of(template: str, name: str = "") -> tuple[Grant, ...]:
    return read_rules(rules_of(template, name)).grants


def may_name(identity_name: str, resource_name: str) -> bool:
    """Return False if no rule that a template derives from `identity_name` can match `resource_name`."""
    return resource_name.lower().startswith(identity_name.lower())


def problem(template: str, name: str) -> str:
    """Return why the template or its name is invalid, or ""."""
    if template in NAMELESS and not (name and template in WITH_NAME):
        return f"{template} takes no name" if name else ""
    if template not in WITH_NAME and template not in IDENTITIES:
        return f'no such ACL templated policy with Name "{template[:64]}"; there are {", ".join(TEMPLATES)}'
    is_for_node = template in _FOR_NODES
    if (_NODE_NAME if is_for_node else NAME).fullmatch(name):
        return ""
    what = f"{template.capitalize()} identity" if template in IDENTITIES else f"{template} for"
    others = "'-', '_' and '.'" if is_for_node else "'-' and '_'"
    return f'{what} "{name[:64]}" has an invalid name. Only alphanumeric characters, {others} are allowed'


def needs_level_12(template: str, name: str) -> bool:
    """Return whether servers below feature level 12 refuse this valid identity."""
    return template in _FOR_NODES and bool(name) and not NAME.fullmatch(name)


def agent_token_command(node: str, datacenter: str) -> str:
    """Return the shell command that creates a token like the one that an agent gets when it joins."""
    return (
        f"rostra acl token create -node-identity {shell_words(node)}:{shell_words(datacenter)}"
        " -templated-policy builtin/dns"
    )


def service_token_commands(service: str) -> str:
    """Return the shell commands that create a token with which this service can be registered."""
    if NAME.fullmatch(service):
        return f"rostra acl token create -service-identity={shell_words(service)}"
    policy = "service-" + re.sub(r"[^A-Za-z0-9_-]", "-", service)[:100]
    names = (json.dumps(name, ensure_ascii=False) for name in (service, f"{service}-sidecar-proxy"))
    rules = [f'service {name} {{ policy = "write" }}' for name in names]
    rules += [f'{resource} "" {{ policy = "read" }}' for resource in _READS_ALL]
    return (
        f"rostra acl policy create -name={shell_words(policy)} -rules={shell_words(' '.join(rules))}"
        f" && rostra acl token create -policy-name={shell_words(policy)}"
    )
