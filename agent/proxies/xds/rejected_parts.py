"""Replace only those parts of a route configuration or JWT filter that Envoy rejects.

Many teams share these resources, but Envoy accepts or rejects each as a whole. A *probe* finds out more: it has some
*parts* of the resource, and ends with a deliberate error. Envoy therefore never applies a probe, and reports that error
only if it accepts all of the parts. A part has the form of a resource, so that any parts can be merged into one probe.
"""

import json
import secrets
from collections.abc import Callable, Iterable
from typing import NamedTuple

from rostra.agent.proxies.xds.authorization.rules import ALL, FILTER, deny_policies, negated
from rostra.agent.proxies.xds.fallbacks import REASON, closed, only, suffices, without
from rostra.agent.proxies.xds.filters import body_size
from rostra.agent.proxies.xds.protections import marked_paths
from rostra.agent.proxies.xds.shapes import (
    CLUSTERS,
    EXTENSIONS,
    JWT_SUFFIX,
    LISTENERS,
    ROUTES,
    Key,
    Origin,
    per_route,
    some,
    typed,
)
from rostra.agent.proxies.xds.upstreams import routes
from rostra.mesh.fields import Json
from rostra.wire.values.pattern import literal_prefix

#: Returns why Envoy rejects a part, or "".
Judge = Callable[[Json], str]

_PROBE = "rostra-probe.invalid"
_CONFIGS = "typed_per_filter_config"
_NOBODYS_KEYS = json.dumps({"keys": [{"kty": "oct", "alg": "HS256", "k": secrets.token_urlsafe(32)}]})
_EVERY_PATH = {"prefix": "/"}


class RejectedPart(NamedTuple):
    """A part that Envoy rejects, named as its author knows it. `refuses` is true if its replacement refuses traffic."""

    name: str
    reason: str
    effect: str
    refuses: bool = False


def has_parts(key: Key) -> bool:
    return key[0] == ROUTES or (key[0] == EXTENSIONS and key[1].endswith(JWT_SUFFIX))


def probe(key: Key, parts: Iterable[Json] = ()) -> Json | None:
    """Return a version of a resource that has only these parts, and that Envoy rejects. None if there is no such."""
    kind, name = key
    found: Json = {"name": name}
    if kind == ROUTES:
        hosts = []
        for part in parts:
            hosts += part.get("virtual_hosts", ())
            found |= without(part, "virtual_hosts")
        named = [routes.host("part", (), [f"{i}.{_PROBE}"]) | host for i, host in enumerate(hosts)]
        return found | {"virtual_hosts": [*named, routes.host("end", (), [_PROBE, _PROBE])]}
    if has_parts(key):
        providers: Json = {}
        for index, part in enumerate(parts):
            providers |= {f"{index} {its}" if its in providers else its: one for its, one in part.items()}
        unmet = {"end": {"provider_name": _PROBE}}
        config = typed("filters.http.jwt_authn.v3.JwtAuthentication", providers=providers, requirement_map=unmet)
        return found | {"typed_config": config}
    if kind == CLUSTERS:
        return found | {"transport_socket": {"name": _PROBE}}
    return found if kind == LISTENERS else None  # a listener needs an address


def provider_label(name: str) -> str:
    """Return the name of the entry from which a provider of a JWT filter was compiled."""
    return f"jwt-provider/{name.partition(' ')[2]}"


class Repair:
    """One pass over a resource. `body` is the result, in which the parts in `rejected` are replaced.

    `previous` is the last version that Envoy accepted, or {}. `origins` names the routes of each virtual host.
    """

    def __init__(self, kind: str, body: Json, previous: Json, judge: Judge, origins: list[list[Origin]]) -> None:
        self._judge = judge
        self._origins = origins
        self.rejected: list[RejectedPart] = []
        self.body = self._table(body, previous) if kind == ROUTES else self._jwt_filter(body, previous)

    def _table(self, table: Json, previous: Json) -> Json:
        wanted = self._with_valid_policies(without(table, "name", "virtual_hosts"))
        settings = self._settings("the listener", self._judge(wanted), wanted, without(previous, "virtual_hosts"))
        if settings is None:
            return closed(ROUTES, table)
        by_domain = {host["domains"][0]: host for host in previous.get("virtual_hosts", ())}
        repaired = []
        for index, host in enumerate(table.get("virtual_hosts", ())):
            if reason := self._judge({"virtual_hosts": [only(host, "name", "domains")]}):
                self.rejected.append(RejectedPart(f"the host {host['domains'][0]!r}", reason, "it is not served", True))
            else:
                repaired.append(self._host(index, host, by_domain.get(host["domains"][0], {})))
        return settings | only(table, "name") | {"virtual_hosts": repaired}

    def _host(self, index: int, host: Json, previous: Json) -> Json:
        wanted = self._with_valid_policies(without(host, "name", "domains", "routes"))
        reason = self._judge({"virtual_hosts": [wanted]})
        settings = self._settings(host["name"], reason, wanted, without(previous, "routes"))
        if settings is None:
            return only(host, "name", "domains") | {"routes": [routes.refusal(_EVERY_PATH, 503, REASON)]}
        by_match = {_text(route["match"]): route for route in reversed(previous.get("routes", ()))}
        origins = next(iter(self._origins[index:]), None) or [Origin()]
        repaired = []
        for position, route in enumerate(host.get("routes", ())):
            if reason := self._judge_route(route):
                origin = origins[position % len(origins)]  # `older_connections.requiring` repeats the routes
                origin = origin._replace(name=origin.name or f"a route of {host['name']}")
                repaired += self._route(origin, reason, route, by_match.get(_text(route["match"]), {}))
            else:
                repaired.append(route)
        return settings | only(host, "name", "domains") | {"routes": repaired}

    def _settings(self, owner: str, reason: str, wanted: Json, previous: Json) -> Json | None:
        """Return the settings for a route configuration or a virtual host, or None if it must be closed."""
        if not reason:
            return wanted
        name = f"the headers, limits or extensions of {owner}"
        if suffices(previous, wanted):
            self.rejected.append(RejectedPart(name, reason, "their previous version stays in use"))
            return previous
        self.rejected.append(RejectedPart(name, reason, "its requests get 503", True))
        return None

    def _route(self, origin: Origin, reason: str, route: Json, previous: Json) -> list[Json]:
        """Return what replaces a rejected route."""
        name = origin.name
        reason = body_size.explained(reason)
        if suffices(previous, route) and not self._judge_route(previous):
            self.rejected.append(RejectedPart(name, reason, "its previous version stays in use"))
            return [previous]
        stricter = self._with_valid_policies(route, "rules")  # `ClientNetworks` repeat the matches of other rules
        if stricter != route and not self._judge_route(stricter):
            return [stricter]
        match = route["match"]
        effect = "its requests get 503"
        if self._judge_match(match):
            protects = "route" not in route or any(marked_paths(route.get(_CONFIGS)))
            if origin.has_default or not protects:
                self.rejected.append(RejectedPart(name, reason, "it matches no request"))
                return []
            match = self._wider_match(match)
            effect = "all requests that it might match get 503"
        self.rejected.append(RejectedPart(name, reason, effect, True))
        return [routes.refusal(match, 503, REASON)]

    def _wider_match(self, match: Json) -> Json:
        """Return a match without the conditions that Envoy rejects. Of a path's expression, the beginning remains."""
        wider = without(match, "headers", "query_parameters")
        if self._judge_match(wider):
            prefix = literal_prefix(wider.get("safe_regex", {}).get("regex", ""))
            wider = only(match, "filter_state") | {"prefix": prefix or "/", "case_sensitive": False}
        for field in ("headers", "query_parameters"):
            accepted = [one for one in match.get(field, ()) if not self._judge_match(_EVERY_PATH | {field: [one]})]
            wider |= some(**{field: accepted})
        return wider

    def _with_valid_policies(self, settings: Json, field: str = "shadow_rules") -> Json:
        """Return settings in which the RBAC policies in `field` have no condition that Envoy rejects."""
        configs = dict(settings.get(_CONFIGS, {}))
        for filter_name, config in configs.items():
            if rules := config.get("rbac", {}).get(field):
                policies = rules.get("policies", {}).items()
                repaired = dict(self._policy(name, one, is_intention=filter_name == FILTER) for name, one in policies)
                configs[filter_name] = config | {"rbac": config["rbac"] | {field: rules | {"policies": repaired}}}
        return settings | some(**{_CONFIGS: configs})

    def _policy(self, name: str, policy: Json, is_intention: bool) -> tuple[str, Json]:
        """Return a deny policy with its name. Policies that are not intentions only explain the refusals of others."""
        (rule,) = policy["permissions"]
        if not (reason := self._judge_rule(rule)):
            return name, policy
        if is_intention:
            effect = "it denies each request of that source which depends on the rejected condition"
            self.rejected.append(RejectedPart(f"the intention {name.partition(': ')[0]}", reason, effect, True))
            name += " (Envoy rejected a condition)"
        return name, policy | {"permissions": [self._assuming(rule, matches=True)]}

    def _assuming(self, rule: Json, matches: bool) -> Json:
        """Return an RBAC rule in which each rejected condition is replaced with the result `matches`."""
        if not self._judge_rule(rule):
            return rule
        changed = rule
        if "not_rule" in rule:
            changed = negated(self._assuming(rule["not_rule"], not matches))
        for operator in rule.keys() & {"and_rules", "or_rules"}:
            changed = {operator: {"rules": [self._assuming(one, matches) for one in rule[operator]["rules"]]}}
        if changed != rule:
            return changed
        return ALL if matches else negated(ALL)

    def _jwt_filter(self, body: Json, previous: Json) -> Json:
        config = body["typed_config"]
        before = previous.get("typed_config", {}).get("providers", {})
        wanted = config.get("providers", {})
        providers = {name: self._provider(name, one, before.get(name, {})) for name, one in wanted.items()}
        return body | {"typed_config": config | {"providers": providers}}

    def _provider(self, name: str, provider: Json, previous: Json) -> Json:
        if not (reason := self._judge({name: provider})):
            return provider
        if suffices(previous, provider) and not self._judge({name: previous}):
            self.rejected.append(RejectedPart(provider_label(name), reason, "its previous version stays in use"))
            return previous
        self.rejected.append(RejectedPart(provider_label(name), reason, "its tokens are refused", True))
        # The replacement must still clear the payload header, which a client could forge.
        keys = {"local_jwks": {"inline_string": _NOBODYS_KEYS}}
        choices = without(provider, "remote_jwks") | keys, only(provider, "forward_payload_header") | keys
        return next((one for one in choices if not self._judge({name: one})), keys)

    def _judge_route(self, route: Json) -> str:
        return self._judge({"virtual_hosts": [{"routes": [route]}]})

    def _judge_match(self, match: Json) -> str:
        return self._judge_route(routes.refusal(match, 503, REASON))

    def _judge_rule(self, rule: Json) -> str:
        config = per_route("filters.http.rbac.v3.RBACPerRoute", rbac={"shadow_rules": deny_policies([("", ALL, rule)])})
        return self._judge({"virtual_hosts": [{_CONFIGS: config}]})


def _text(value: Json) -> str:
    return json.dumps(value, sort_keys=True)
