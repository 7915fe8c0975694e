"""Compile jwt-provider config entries to Envoy's JWT filter.

The filter rejects no request. It only records each valid token in dynamic metadata, and the RBAC rules of rbac.py then
allow or deny the request. A route with a JWT rule *consumes* the token: it is removed unless its provider forwards it.

The filter is delivered apart from its listener (ECDS), so that changing it closes no connection. It depends
only on the providers, and each route selects one of its requirements.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import product
from typing import NamedTuple

from rostra.agent.proxies.xds.authorization.jwt_reasons import FAILURE_PREFIX
from rostra.agent.proxies.xds.filters import jwt_keys
from rostra.agent.proxies.xds.protections import protective
from rostra.agent.proxies.xds.shapes import BY_ADS, EXTENSIONS, JWT_SUFFIX, ROUTES, Compiled, Key, some, typed
from rostra.agent.proxies.xds.traffic import Entries
from rostra.mesh.fields import Json
from rostra.mesh.kinds.parts import is_changeable

_FILTER = "filters.http.jwt_authn.v3.JwtAuthentication"
#: The requirements that consume no token, and the tokens of all providers. `consume NAME` is for a single provider.
_VERIFY = "verify"
_CONSUME = "consume"
_LOCATIONS = ({"Header": {"Name": "Authorization", "ValuePrefix": "Bearer "}}, {"QueryParam": {"Name": "access_token"}})
_BEARER = ["".join(letters) + " " for letters in product(*zip("bearer", "BEARER"))]


class Verifier(NamedTuple):
    """The JWT filter of one listener: the name of its resource, and the names of its providers."""

    name: str
    providers: frozenset[str]

    def http_filter(self) -> Json:
        """Return the listener's reference to the filter, which runs only for routes that have `per_route`."""
        rejected = typed(_FILTER, requirement_map={_VERIFY: {}})  # used if Envoy rejects the first version
        source = {"config_source": BY_ADS, "type_urls": [rejected["@type"]], "default_config": rejected}
        return {"name": self.name, "config_discovery": source, "disabled": True}

    def per_route(self, requirements: Iterable[Json] = ()) -> Json:
        """Return the `typed_per_filter_config` item that verifies all tokens, and consumes those of `requirements`."""
        names = names_in(requirements) & self.providers
        if len(names) == 1:
            selected = f"{_CONSUME} {min(names)}"
        elif names:
            selected = _CONSUME
        else:
            selected = _VERIFY
        return {self.name: typed("filters.http.jwt_authn.v3.PerRouteConfig", requirement_name=selected)}


def providers_in(entries: Entries) -> dict[str, Json]:
    return {name: entry for (kind, name), entry in sorted(entries.items()) if kind == "jwt-provider"}


def names_in(requirements: Iterable[Json]) -> set[str]:
    return {provider["Name"].lower() for one in requirements for provider in one["Providers"]}


def payload_header(provider: Json) -> str:
    """Return the header in which a jwt-provider entry forwards verified payloads, or ""."""
    name = str(provider.get("Forwarding", {}).get("HeaderName", "")).lower()
    return name if is_changeable(name) else ""


def add_filter(compiled: Compiled, stat: str, entries: Mapping[str, Json]) -> Verifier:
    """Add the JWT filter of the listener with the stat prefix `stat`. `entries` has its jwt-providers by name.

    In Envoy, removing the token is a property of the provider. So an entry becomes two providers, of which one
    consumes the token.
    """
    providers: Json = {}
    for name, entry in entries.items():
        provider = _provider(compiled, name, entry)
        providers[f"{_VERIFY} {name}"] = provider | {"forward": True}
        if len(entries) > 1:  # it would clear the payload of another provider
            provider.pop("forward_payload_header", None)
        if "forward" not in provider:
            providers[f"{_CONSUME} {name}"] = provider
    consumed = {_VERIFY: [], _CONSUME: list(entries)} | {f"{_CONSUME} {name}": [name] for name in entries}
    requirements = {key: _requirement(entries, providers, names) for key, names in consumed.items()}
    config = typed(_FILTER, providers=providers, requirement_map=requirements)
    return Verifier(compiled.add(EXTENSIONS, stat + JWT_SUFFIX, {"typed_config": config}), frozenset(entries))


def add_cased_payloads(compiled: Compiled, names: Iterable[str]) -> None:
    """Let extensions also find each payload under its provider's name as written, as in Consul.

    An Envoy provider has only one metadata key, so a name with capitals costs another verification.
    """
    cased = [name for name in names if name != name.lower()]
    for key, body in compiled.resources.items() if cased else ():
        if key[0] != EXTENSIONS or not key[1].endswith(JWT_SUFFIX):
            continue
        providers = body["typed_config"]["providers"]
        requirements = body["typed_config"]["requirement_map"]
        for name in (name for name in cased if f"{_VERIFY} {name.lower()}" in providers):
            copy = providers[f"{_VERIFY} {name.lower()}"] | {"payload_in_metadata": f"jwt_payload_{name}"}
            copy.pop("forward_payload_header", None)
            providers[f"copy {name.lower()}"] = copy
            for selected, steps in requirements.items():
                requirements[selected] = {"requires_all": {"requirements": [_trying([f"copy {name.lower()}"]), steps]}}


def postponed(before: Mapping[Key, Json], after: Mapping[Key, Json]) -> Iterator[Key]:
    """Yield the resources that must reach Envoy after the others, so that no route needs a provider that it lacks.

    Inbound routes, which are named by their stat prefix, wait until a new filter is in use. A filter that loses
    providers waits for its routes.
    """
    for key, body in after.items():
        if key[0] != EXTENSIONS or not key[1].endswith(JWT_SUFFIX):
            continue
        if key not in before:
            yield ROUTES, key[1].removesuffix(JWT_SUFFIX)
        elif body["typed_config"]["requirement_map"].keys() < before[key]["typed_config"]["requirement_map"].keys():
            yield key


def _requirement(entries: Mapping[str, Json], providers: Json, consumed: list[str]) -> Json:
    """Return a requirement that every request meets. Each of its steps tries providers until one accepts a token."""
    verifying = [[f"{_VERIFY} {name}"] for name in entries]
    consuming = [[key] for name in consumed if (key := f"{_CONSUME} {name}") in providers]
    # A provider clears its payload header when it is tried. If several share one, the first valid token sets it again.
    by_header: dict[str, list[str]] = {}
    for name in dict.fromkeys([*consumed, *entries]):
        by_header.setdefault(payload_header(entries[name]), []).append(f"{_VERIFY} {name}")
    sharing = [keys for header, keys in by_header.items() if header and len(keys) > 1]
    steps = [*verifying, *sharing, *consuming] if len(entries) > 1 else consuming or verifying
    tries = [_trying(keys) for keys in steps]
    if len(tries) > 1:
        return {"requires_all": {"requirements": tries}}
    if tries:
        return tries[0]
    return {}


def _trying(providers: list[str]) -> Json:
    named = [{"provider_name": key} for key in providers]
    return {"requires_any": {"requirements": [*named, {"allow_missing_or_failed": {}}]}}


def _spellings(prefix: str) -> list[str]:
    """Return the prefixes that stand for a `ValuePrefix`. HTTP ignores the case of a scheme, but Envoy does not."""
    if prefix.lower() not in ("bearer", "bearer "):
        return [prefix]
    return [prefix, *(one for one in _BEARER if not one.startswith(prefix))]


def _provider(compiled: Compiled, name: str, entry: Json) -> Json:
    def found_in(where: str) -> list[Json]:
        return [location[where] for location in entry.get("Locations", _LOCATIONS) if where in location]

    forwarding = entry.get("Forwarding", {})
    return some(
        **protective(issuer=entry.get("Issuer"), audiences=list(entry.get("Audiences", ()))),
        **jwt_keys.source(compiled, name, entry),
        **protective(
            from_headers=[
                some(name=one["Name"], value_prefix=prefix)
                for one in found_in("Header")
                for prefix in _spellings(one.get("ValuePrefix", ""))
            ],
            from_params=[one["Name"] for one in found_in("QueryParam")],
            from_cookies=[one["Name"] for one in found_in("Cookie")],
        ),
        forward=any("Forward" in one for one in found_in("Header")),
        **protective(forward_payload_header=payload_header(entry) and forwarding["HeaderName"]),
        pad_forward_payload_header="PadForwardPayloadHeader" in forwarding,
        **protective(clock_skew_seconds=entry.get("ClockSkewSeconds", 30)),
        jwt_cache_config=some(jwt_cache_size=entry.get("CacheConfig", {}).get("Size")),
        payload_in_metadata=f"jwt_payload_{name}",
        header_in_metadata=f"jwt_header_{name}",
        failed_status_in_metadata=FAILURE_PREFIX + name,
    )
