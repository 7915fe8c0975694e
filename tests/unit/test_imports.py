"""Imports point one way. Determinism of the state, the start-up budget and every replaceable part depend on it.

Read from the source, so that an import inside of a function counts like any other (except where it is said otherwise).
"""

import ast
import functools
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[2]
TREES = ("acl", "agent", "cli", "connect", "connect_proxy", "dns", "mesh", "runtime", "server", "wire")

#: What a part may import of this package; the first prefix that fits a module decides. A part may always import itself.
ALLOWED = {
    "wire": (),
    "runtime": ("wire",),
    "acl": ("wire.errors", "wire.values.pattern", "wire.values.shell"),
    "mesh": (
        "acl",
        "wire.values.ciphers",
        "wire.values.durations",
        "wire.errors",
        "wire.values.pattern",
        "wire.values.shell",
    ),
    "server.state": (
        "acl",
        "mesh",
        "wire.errors",
        "wire.transport.frames",
        "wire.codec",
        "wire.feature_level",
        "wire.own_server",
        "wire.reasons",
        "wire.values.durations",
        "wire.values.shell",
        "wire.conventions.local_accessor",
        "wire.conventions.lock_timing",
        "wire.conventions.semaphore",
    ),
    "server": ("acl", "mesh", "runtime", "wire"),
    "agent": ("acl", "mesh", "connect_proxy", "dns", "runtime", "server.state", "wire"),
    "connect_proxy": ("acl", "runtime", "wire"),
    "connect": (
        "acl",
        "connect_proxy",
        "runtime.clients.client_settings",
        "runtime.parsing.inputs",
        "wire.conventions.serving",
    ),
    "dns": ("acl", "runtime", "wire"),
    "cli.doctor": ("acl", "agent", "cli", "connect_proxy", "dns", "mesh", "runtime", "server.state", "wire"),
    "cli": (
        "acl",
        "mesh",
        "runtime.parsing.hcl",
        "agent.definitions.watch",
        "connect_proxy.attempts",
        "runtime.concurrency.backoff",
        "runtime.clients.client_settings",
        "runtime.clients.client_tls",
        "runtime.process.build",
        "runtime.consul_version",
        "runtime.process.core_dumps",
        "runtime.observability.escape",
        "runtime.parsing.flags",
        "runtime.parsing.inputs",
        "runtime.parsing.pem",
        "runtime.caches.limited_map",
        "runtime.observability.log_queue",
        "runtime.network.keepalive",
        "runtime.network.redirects",
        "runtime.process.signals",
        "runtime.process.syscalls",
        "runtime.observability.tracebacks",
        "wire.values.address",
        "wire.values.coordinate",
        "wire.values.dns_names",
        "wire.values.durations",
        "wire.values.shell",
        "wire.values.text",
        "wire.errors",
        "wire.feature_level",
        "runtime.migration.front",
        "runtime.migration.front_obstacles",
        "wire.reasons",
        "wire.methods.migration",
        "runtime.migration.policy_fence",
        "wire.conventions.serving",
        "wire.conventions.copies",
        "wire.conventions.site_changes",
    ),
}
#: What composes a program may reach for it when it is run: `rostra server` reads the agent's configuration.
COMPOSITION = {
    "agent.run": ("server.run", "server.settings"),
    "agent.config.node_name": ("server.members.bootstrap_file",),
    "agent.config.bootstrap": ("server.ca.settings",),
    "cli.doctor.startup": ("server.startup_checks",),
    "connect_proxy.xds.program": ("agent.proxies.xds.program",),
    "cli": ("agent", "cli.doctor", "server", "connect_proxy", "runtime", "wire.bounds", "wire.transport.dialing"),
}
#: Libraries, and the parts that may import them; any other may be imported anywhere outside of the pure parts. One
#: module makes loggers, and the rest asks it. The proxy has a small one of its own, which needs neither library.
LIBRARIES = {
    "aiohttp": (
        "agent.migration",
        "agent.telemetry.outbox",
        "agent.telemetry.metrics_port",
        "runtime.clients.http_client",
        "server.migration",
    ),
    "yarl": ("agent.migration", "runtime.clients.http_client", "server.migration"),
    "dnslib": ("agent.migration", "dns"),
    "azure": ("agent.cluster.clouds",),
    "boto3": ("agent.cluster.clouds",),
    "google": ("agent.proxies.xds.protos", "agent.cluster.clouds", "agent.proxies.envoy.monitoring.grpc_authorization"),
    "greenlet": ("server.state.engine.pacing",),
    "grpclib": (
        "agent.proxies.envoy.ads",
        "agent.proxies.envoy.monitoring.grpc_authorization",
        "cli.commands.service_mesh.mesh_probes",
    ),
    "lark": ("runtime.parsing.filter",),
    "logging": ("runtime.observability.log",),
    # The CLI would start more slowly with it.
    "msgspec": ("agent", "connect_proxy", "dns", "server", "wire.codec"),
    "orjson": ("runtime.fast_json",),
    "pysyncobj": ("server.raft",),
    "re2": ("wire.values.pattern",),
    "sortedcontainers": ("server.state",),
    "structlog": ("runtime.observability.log",),
    "uvloop": ("runtime.network.event_loop",),
}
#: Parts that must give the same result on every server and at every time, and what of the standard library they use.
PURE = {
    "acl": {
        "collections",
        "dataclasses",
        "difflib",
        "enum",
        "functools",
        "hashlib",
        "json",
        "re",
        "typing",
        "unicodedata",
        "urllib",
        "zlib",
    },
    "mesh": set(
        [
            "base64",
            "collections",
            "dataclasses",
            "datetime",
            "difflib",
            "enum",
            "functools",
            "ipaddress",
            "hashlib",
            "itertools",
            "json",
            "math",
            "operator",
            "re",
            "shlex",
            "typing",
            "urllib",
        ]
    ),
    "server.state": {
        "abc",
        "contextlib",
        "base64",
        "bisect",
        "heapq",
        "collections",
        "dataclasses",
        "functools",
        "hashlib",
        "itertools",
        "operator",
        "re",
        "sys",
        "threading",
        "typing",
        "zlib",
    },
}
PURE_LIBRARIES = {"acl": set(), "mesh": set(), "server.state": {"greenlet", "msgpack", "msgspec", "sortedcontainers"}}


class Import(NamedTuple):
    importer: str  # "server.state.key_value.kv"
    imported: str  # "rostra.acl.authorizer", "asyncio"
    where: str
    is_lazy: bool


def is_for_types(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING"


def is_main(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and ast.unparse(node.test) == "__name__ == '__main__'"


def statements(node: ast.AST, is_lazy: bool = False) -> Iterator[tuple[ast.AST, bool]]:
    """Yield each statement below a node, and whether importing the module skips it."""
    is_lazy = is_lazy or isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) or is_for_types(node) or is_main(node)
    for block in ("body", "handlers", "cases", "orelse", "finalbody"):
        for child in getattr(node, block, ()):
            yield child, is_lazy
            yield from statements(child, is_lazy)


def imports_of(path: Path) -> Iterator[Import]:
    module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
    for node, is_lazy in statements(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}:{node.lineno}: imports are absolute"
            # "from rostra.server import state" imports rostra.server.state.
            origin = node.module or ""
            names = [f"{origin}.{a.name}" if origin.startswith("rostra") else origin for a in node.names]
        else:
            continue
        for name in names:
            yield Import(module, name, f"{path.relative_to(ROOT)}:{node.lineno}", is_lazy)


@functools.cache  # read when the first test asks: what a module does at import, each worker does
def imports() -> list[Import]:
    return [
        found
        for tree in TREES
        for path in sorted((ROOT / tree).rglob("*.py"))
        if not any(part.startswith(".") or part == "static" for part in path.parts[len(ROOT.parts) :])
        for found in imports_of(path)
    ]


def lies_in(module: str, part: str) -> bool:
    return module == part or module.startswith(part + ".")


def part_of(module: str) -> str:
    return next((part for part in ("server.state", "cli.doctor") if lies_in(module, part)), module.split(".")[0])


def own(found: Import) -> str | None:
    """Return the imported name relative to this package, or None for an import from elsewhere."""
    return found.imported.removeprefix("rostra.") if found.imported.startswith("rostra.") else None


def is_composition(importer: str, target: str) -> bool:
    return any(
        lies_in(importer, root) and any(lies_in(target, part) for part in parts) for root, parts in COMPOSITION.items()
    )


def is_module(name: str) -> bool:
    path = ROOT.joinpath(*name.split("."))
    return path.is_dir() or path.with_suffix(".py").exists()


@pytest.mark.parametrize("part", ALLOWED)
def test_package_imports_only_lower_layers(part):
    wrong = []
    for found in imports():
        target = own(found)
        if part_of(found.importer) != part or target is None:
            continue
        if found.is_lazy and is_composition(found.importer, target):
            continue
        if part_of(target) == "server.state" and part == "server":
            continue
        if not is_module(target.split(".")[0]):  # a name of the package itself: rostra.__version__
            continue
        if part_of(target) != part and not any(lies_in(target, allowed) for allowed in ALLOWED[part]):
            wrong.append(f"{found.where} imports {found.imported}")
    assert wrong == []


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_library_is_imported_where_it_belongs(library):
    wrong = [
        f"{found.where} imports {found.imported}"
        for found in imports()
        if lies_in(found.imported, library) and not any(lies_in(found.importer, part) for part in LIBRARIES[library])
    ]
    assert wrong == []


@pytest.mark.parametrize("part", PURE)
def test_pure_packages_import_no_clock_randomness_or_io(part):
    allowed = PURE[part] | PURE_LIBRARIES[part] | {"annotationlib", "rostra"}
    wrong = [
        f"{found.where} imports {found.imported}"
        for found in imports()
        if part_of(found.importer) == part and found.imported.split(".")[0] not in allowed
    ]
    assert wrong == []


def test_pure_parts_call_nothing_that_differs_between_processes():
    wrong = []
    for tree in ("acl", "mesh", "server/state"):
        for path in sorted((ROOT / tree).rglob("*.py")):
            for node in ast.walk(ast.parse(path.read_text())):
                if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Name)):
                    continue
                # The built-in hash of a string, and the identity of an object, are others in each process.
                if node.func.id in ("hash", "id", "open", "input", "print", "exec", "eval"):
                    wrong.append(f"{path.relative_to(ROOT)}:{node.lineno} calls {node.func.id}")
    assert wrong == []


def test_the_command_line_starts_with_the_standard_library_only():
    wrong = [
        f"{found.where} imports {found.imported}"
        for found in imports()
        if part_of(found.importer) == "cli"
        and not found.is_lazy
        and found.imported.split(".")[0] not in {*sys.stdlib_module_names, "rostra"}
    ]
    assert wrong == []


def test_every_package_is_checked():
    looked_at = {part_of(found.importer) for found in imports()}
    assert {"wire", "acl", "server.state"} <= looked_at
    assert len(imports()) > 100


#: The only imports that may close a cycle, each for one annotation: the types of `StateReplaced.previous`,
#: `Tx.tables` and `Request.reads`.
FOR_TYPES = {
    ("server.state.engine.effects", "server.state.tables"),
    ("server.state.engine.transaction", "server.state.tables"),
    ("agent.http.routing", "agent.http.reading.reads"),
}


def test_no_import_cycles() -> None:
    modules = {found.importer for found in imports()}
    imported: dict[str, set[str]] = {module: set() for module in modules}
    for found in imports():
        if found.importer == "server.state.engine.lookups":  # it imports the row types only for its annotations
            continue
        name = own(found) or ""
        for target in (name, name.rpartition(".")[0]):  # a module, or a name in one
            if target in modules and target != found.importer and (found.importer, target) not in FOR_TYPES:
                imported[found.importer].add(target)

    def reach(start: str) -> set[str]:
        seen: set[str] = set()
        new = list(imported[start])
        while new:
            module = new.pop()
            if module not in seen:
                seen.add(module)
                new += imported[module]
        return seen

    reached = {module: reach(module) for module in modules}
    circles = {
        frozenset(other for other in reached[module] if module in reached[other])
        for module in modules
        if module in reached[module]
    }
    assert circles == set()


def test_no_private_name_of_the_http_libraries_is_used() -> None:
    """The modules that import aiohttp or httptools use no private name but those that they define."""
    importers = {found.importer for found in imports() if found.imported.split(".")[0] in ("aiohttp", "httptools")}
    assert "agent.http.protocol.parser" in importers
    wrong = []
    for importer in sorted(importers):
        tree = ast.parse(ROOT.joinpath(*importer.split(".")).with_suffix(".py").read_text())
        own = set()
        used = []
        for node in ast.walk(tree):
            if isinstance(node, ast.Attribute) and node.attr.startswith("_") and not node.attr.endswith("__"):
                used.append((node.attr, node.lineno))
                own |= {node.attr} if isinstance(node.ctx, ast.Store) else set()
            elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                own.add(node.name)
            elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):  # a field of a dataclass
                own.add(node.target.id)
            elif isinstance(node, ast.ImportFrom) and lies_in(node.module or "", "aiohttp"):
                used += [(alias.name, node.lineno) for alias in node.names if alias.name.startswith("_")]
        wrong += [f"{importer}:{line} uses {name}" for name, line in used if name not in own]
    assert wrong == []
