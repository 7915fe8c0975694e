"""Declare which proxies apply a field. Each field of a configuration entry or a proxy registration has a `Support`.

`unapplied.py` lists the declarations, and derives refusals and warnings from them.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Flag, auto
from typing import Any, Literal, NamedTuple


class Proxy(Flag):
    """A set of ways in which a listener can be served. The first three members are sidecars."""

    BUILTIN = auto()
    ENVOY_TCP = auto()
    ENVOY_HTTP = auto()
    INGRESS_TCP = auto()
    INGRESS_HTTP = auto()
    API_TCP = auto()
    API_HTTP = auto()
    TERMINATING_TCP = auto()
    TERMINATING_HTTP = auto()
    MESH_GATEWAY = auto()


NO_PROXY = Proxy(0)
ALL_PROXIES = ~NO_PROXY
ENVOY_SIDECARS = Proxy.ENVOY_TCP | Proxy.ENVOY_HTTP
SIDECARS = Proxy.BUILTIN | ENVOY_SIDECARS
INGRESS_GATEWAYS = Proxy.INGRESS_TCP | Proxy.INGRESS_HTTP
API_GATEWAYS = Proxy.API_TCP | Proxy.API_HTTP
TERMINATING_GATEWAYS = Proxy.TERMINATING_TCP | Proxy.TERMINATING_HTTP
#: The proxies that call services in the mesh, and those that receive such calls.
CALLERS = SIDECARS | INGRESS_GATEWAYS | API_GATEWAYS
RECEIVERS = SIDECARS | TERMINATING_GATEWAYS
ENVOYS = ~(Proxy.BUILTIN | Proxy.MESH_GATEWAY)
HTTP = Proxy.ENVOY_HTTP | Proxy.INGRESS_HTTP | Proxy.API_HTTP | Proxy.TERMINATING_HTTP

#: The proxies of each kind of service.
OF_KIND = {
    "connect-proxy": SIDECARS,
    "ingress-gateway": INGRESS_GATEWAYS,
    "api-gateway": API_GATEWAYS,
    "terminating-gateway": TERMINATING_GATEWAYS,
    "mesh-gateway": Proxy.MESH_GATEWAY,
}


@dataclass(frozen=True)
class Support:
    """What each proxy does with a field. The field has no effect in a proxy that is not named here.

    A field inside a block applies at most in the proxies that apply the block.
    """

    applied: Proxy
    #: The field makes Envoy serve a listener that the built-in proxy would otherwise serve.
    moves: bool = False
    #: The proxies that cannot evaluate the field, and deny the traffic that it concerns.
    denies: Proxy = NO_PROXY
    #: The proxies in which the field is *protective*: it restricts who may call, what they may send, or how the
    #: connection is secured. Ignoring it there would admit traffic that its author meant to stop.
    protects: Proxy = NO_PROXY
    #: Given a protective field's value, returns whether a write is refused if the field cannot be applied.
    is_required: Callable[[Any], bool] = bool
    #: The kind of proxy does not matter: see `CONTROL_PLANE`.
    is_central: bool = False
    #: What to use if the field is not applied.
    instead: str = ""
    #: The listeners of a sidecar that the field concerns. Default: those of its block, or the public listener.
    listeners: Literal["", "upstreams", "all"] = ""
    #: Other declarations for particular values, or items of a list. The first match applies.
    cases: tuple[Case, ...] = ()
    #: Given the entry and the field's path, returns why no proxy can apply the field there and what to do, or "".
    obstacle: Callable[[dict[str, Any], tuple[str | int, ...]], str] | None = None

    def case_of(self, value: object) -> Case:
        """Return the declaration for this value. Its label is "" if no case matches."""
        return next((case for case in self.cases if case.matches(value)), Case("", bool, self))


class Case(NamedTuple):
    """The declaration for some values of a field. `label` names those values in messages and in the reference."""

    label: str
    matches: Callable[[Any], bool]
    support: Support


def protective(applied: Proxy) -> Support:
    """Declare a protective field that every proxy which it concerns applies."""
    return Support(applied, protects=applied)


def never_required(value: object) -> bool:
    """The `is_required` of a limit or a hardening option, whose absence gives no caller more access."""
    return False


def no_effect(instead: str) -> Support:
    """Declare a field that no proxy applies."""
    return Support(NO_PROXY, instead=instead)


#: For a field that shares the declaration of its block. Compare it by identity.
AS_BLOCK = Support(ALL_PROXIES)
#: For a field that servers or agents apply, or that only informs, so that the kind of proxy does not matter.
CONTROL_PLANE = Support(ALL_PROXIES, is_central=True)
