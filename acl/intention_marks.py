"""How an intention spells its services, and how it shows that it is the effect of a local deny."""

from collections.abc import Mapping

#: The key in `Meta` that marks an intention as the effect of a local deny. Its value is "SOURCE => DESTINATION".
LOCAL_DENY = "rostra-local-deny"
#: The start of a source at another site, as in `peer:NAME/service`.
PEER_PREFIX = "peer:"


def qualified(site: str, service: str) -> str:
    """Return `peer:SITE/SERVICE`, or the service's name if `site` is empty."""
    return f"{PEER_PREFIX}{site}/{service}" if site else service


def split_source(name: str) -> tuple[str, str]:
    """Return the site and the service of a name that `qualified` made. No service in the mesh has a slash."""
    site, slash, service = name.removeprefix(PEER_PREFIX).partition("/")
    return (site, service) if name.startswith(PEER_PREFIX) and site and slash else ("", name)


def without_namespace(name: str) -> str:
    """Return the service in `default/SERVICE`, or `*` for `*/*`, which Consul accepts. Return others unchanged."""
    return "*" if name == "*/*" else name.removeprefix("default/")


def is_local_deny(action: str, meta: Mapping[str, str] | None) -> bool:
    """Return True if an intention with this action and `Meta` is the effect of a local deny."""
    return action == "deny" and LOCAL_DENY in (meta or ())
