"""Validate the services and checks of configuration files before the agent starts.

`rules.py` calls this for both `rostra agent` and `rostra validate`. It applies the rules of the running agent
(`agent/definitions/definition.py`), and adds the position of each error.
"""

from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from rostra.agent.checks.spec import CheckSpec
from rostra.agent.checks.tls import file_problem
from rostra.agent.definitions.definition import Scripts, parse_check, parse_service
from rostra.agent.definitions.proxy_limits import refuse_beyond_limits
from rostra.agent.definitions.proxy_support import unapplied_in_registration
from rostra.agent.registration.bounds import refuse_reserved, refuse_too_large, renamed
from rostra.agent.registration.local_files import is_kept
from rostra.agent.registration.sidecar_ports import no_free_port
from rostra.mesh import proxy_config
from rostra.mesh.gateways import MESH
from rostra.mesh.unapplied import refusals
from rostra.wire.errors import NotFound, RostraError
from rostra.wire.values.dns_names import service_name_warnings

if TYPE_CHECKING:
    from rostra.agent.settings.table import Definition


def problems(
    services: Iterable[Definition],
    checks: Iterable[Definition],
    *,
    node: str,
    scripts: Scripts,
    data_dir: str,
    is_server: bool = False,
    bind_address: str = "",
    sidecar_ports: range = range(0),
    warn: Callable[[str], object] = lambda text: None,
    refuse: Callable[[str, str, str], object] = lambda where, what, message: None,
) -> Iterator[tuple[str, str, str]]:
    """Yield (position, "service" or "check", message) for each invalid definition.

    A check may belong to a service that was registered over HTTP and is stored in `data_dir`. `warn` receives a line
    for each definition that is accepted with changes. `refuse` receives each unapplied required protection.
    """
    known: set[str] = set()
    without_port: set[str] = set()

    def service(definition: Definition) -> None:
        wanted = parse_service(definition.value, node=node)
        if wanted.row.kind == MESH and wanted.row.port <= 0:
            warn(f"{definition.where}: the mesh gateway {wanted.row.id} has no port, so the agent does not run it")
        for text in service_name_warnings(wanted.row.name):
            warn(f"{definition.where}: {text}")
        for part in (wanted, wanted.sidecar):
            if part is not None:
                known.add(part.row.id)
                refuse_reserved(part.row.id, part.checks, is_server=is_server, from_file=True)
                allow(part.checks, definition.where)
                refuse_beyond_limits(part.row, bind_address=bind_address)
                refuse_too_large(node, part.row, part.checks)
                for one in unapplied_in_registration(part.row):
                    if refusals([one]):
                        refuse(definition.where, "service", one.refusal)
                    else:
                        warn(f"{definition.where}: {one}")
                for text in proxy_config.warnings(part.row.proxy or {}):
                    warn(f"{definition.where}: {text}")
        if wanted.sidecar and not wanted.sidecar.row.port and sidecar_ports and sidecar_ports[0] > 0:
            without_port.add(wanted.sidecar.row.id)
            if len(without_port) > len(sidecar_ports):
                raise no_free_port(sidecar_ports[0], sidecar_ports[-1])

    def check(definition: Definition) -> None:
        spec = parse_check(definition.value, from_file=True)
        refuse_reserved("", (spec,), is_server=is_server, from_file=True)
        allow((spec,), definition.where)
        refuse_too_large(node, None, (spec,))
        if not spec.service_id or spec.service_id in known:
            return
        if not data_dir or not is_kept(Path(data_dir), "services", spec.service_id):
            raise NotFound(f'ServiceID "{spec.service_id}" does not exist')

    def allow(specs: Iterable[CheckSpec], where: str) -> None:
        for spec in specs:
            scripts.allow(spec, from_file=True)
            if problem := file_problem(spec):
                warn(f"{where}: check {spec.id} is critical until it can use its file: {problem}")
            renamed(spec, lambda text: warn(f"{where}: {text}"))

    judges: tuple[tuple[str, Iterable[Definition], Callable[[Definition], None]], ...]
    judges = (("service", services, service), ("check", checks, check))
    for what, definitions, judge in judges:
        for definition in definitions:
            try:
                judge(definition)
            except RostraError as error:
                yield definition.where, what, one_line(error.message)


def one_line(message: str) -> str:
    """Flatten a multi-error message in Consul's format into one log line."""
    lines = [line.strip() for line in message.splitlines() if line.strip()]
    told = [line.removeprefix("* ") for line in lines if line.startswith("* ")]
    return "; ".join(told or lines)
