"""The check types: the definition fields that select each type, and the probe that runs it.

To add a type, add an entry to `KINDS`. Definitions (`agent/definitions/definition.py`), catalog registrations
(`agent/api/catalog.py`) and `agent/registration/check_runner.py` all use that table. Error texts are Consul's. A check
of an unknown type, which a newer version may have stored, is never run.
"""

from collections.abc import Awaitable, Callable, Mapping

from msgspec import Struct

from rostra.agent.checks import docker, http, http2, os_service, script, tcp, udp
from rostra.agent.checks.check import Result
from rostra.agent.checks.spec import TIMEOUT_DEFAULT_S, CheckSpec
from rostra.runtime.network.targets import Targets
from rostra.wire.errors import BadRequest

#: Runs a check once. It must connect only to addresses that `Targets` allows.
Probe = Callable[[CheckSpec, Targets], Awaitable[Result]]


class Kind(Struct, frozen=True):
    """One check type.

    `probe` runs once per interval. TTL and alias checks have no probe: their results come from updates or other checks.
    """

    name: str
    asked_by: tuple[str, ...]  # any of these fields selects the type
    also: tuple[str, ...] = ()  # fields that must also be set
    needs: tuple[str, ...] = ()  # fields without which a catalog registration is not of this kind
    probe: Probe | None = None
    timeout_s: float = TIMEOUT_DEFAULT_S  # where the definition has none
    runs_programs: bool = False  # must be enabled by the operator, and never runs more often than its interval


async def _refuse(spec: CheckSpec, _targets: Targets) -> Result:
    raise BadRequest(f"this version does not support checks of type {spec.type!r}")


TTL = Kind("ttl", ("ttl",))
ALIAS = Kind("alias", ("alias_node", "alias_service"))

#: If a definition matches several types, the first one applies.
KINDS = (
    Kind("grpc", ("grpc",), (), ("interval",), http2.grpc),
    Kind("http", ("http",), (), ("interval",), http.run),
    TTL,
    Kind("tcp", ("tcp",), (), ("interval",), tcp.run),
    ALIAS,
    Kind(
        "docker",
        ("docker_container_id",),
        ("args",),
        ("interval", "args"),
        docker.run,
        timeout_s=30.0,
        runs_programs=True,
    ),
    Kind("script", ("args",), (), (), script.run, timeout_s=30.0, runs_programs=True),
    Kind("udp", ("udp",), (), ("interval",), udp.run),
    Kind("h2ping", ("h2ping",), (), ("interval",), http2.ping),
    Kind("os_service", ("os_service",), (), ("interval",), os_service.run),
)
_BY_NAME = {kind.name: kind for kind in KINDS}
_DECIDING = frozenset(name for kind in KINDS for name in (*kind.asked_by, *kind.also, *kind.needs))


def of(spec: CheckSpec) -> Kind:
    return _BY_NAME.get(spec.type) or Kind(spec.type, (), probe=_refuse)


def shown_as(given: Mapping[str, object]) -> str:
    """Infer a check's type from the fields of its catalog registration. Return the type's name, or "" if none fits.

    The fields need not be complete enough for an agent to run the check.
    """
    said = _set_fields(given)
    return next((kind.name for kind in KINDS if said.issuperset(kind.needs) and not said.isdisjoint(kind.asked_by)), "")


def asked_for(given: Mapping[str, object]) -> Kind:
    """Return the check type that a definition selects. Raises BadRequest if there is none, or if fields conflict."""
    said = _set_fields(given)
    asked = [kind for kind in KINDS if not said.isdisjoint(kind.asked_by) and said.issuperset(kind.also)]
    is_probed = any(kind.probe for kind in asked)
    has_interval = "interval" in said
    has_ttl = "ttl" in said
    if has_interval and has_ttl:
        raise _invalid("Interval and TTL cannot both be specified")
    if is_probed and not has_interval:
        raise _invalid("Interval must be > 0 for Script, HTTP, or TCP checks")
    if is_probed and ALIAS in asked:
        raise _invalid("Interval cannot be set for Alias checks")
    if has_ttl and ALIAS in asked:
        raise _invalid("TTL must be not be set for Alias checks")
    if not asked:
        raise _invalid("TTL must be > 0 for TTL checks")
    return asked[0]


def _set_fields(given: Mapping[str, object]) -> set[str]:
    """Return the fields that have a value, among those that decide a check's type."""
    return {name for name in filter(given.get, _DECIDING) if not _is_negative(given[name])}


def _is_negative(value: object) -> bool:
    return isinstance(value, int) and value < 0


def _invalid(problem: str) -> BadRequest:
    return BadRequest(f"Invalid check: {problem}")
