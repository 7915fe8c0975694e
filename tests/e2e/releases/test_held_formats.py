"""The stored formats that the leader's feature gate does not check are those of each release that can be held.

If a test here fails, write the old format, or refuse the feature, while `max_feature_level` is below the new level.
Then cover that in `test_held_level.py`, and list the difference here.
"""

import json
import re
from pathlib import Path

import pytest

import rostra
from rostra.runtime.storage.data_files import FILES
from tests.support.releases import LEVELS, VERSIONS, release, run_in

pytestmark = [pytest.mark.slow, pytest.mark.e2e, pytest.mark.parametrize("version", VERSIONS)]

#: The fields, format markers and essential files that a held node does not write, each with its feature level.
GATED = {
    "proxy-defaults.RouteDefaults": 12,
    "service-defaults.RouteDefaults": 12,
    "http-route.Rules.Filters.CORS": 12,
    "http-route.Rules.Filters.ClientNetworks": 12,
    "http-route.Rules.Filters.MaxRequestBytes": 12,
    "http-route.Rules.ResponseFilters.Compress": 12,
    "tcp-route.Filters": 12,
}
#: The same for the fields of a check, wherever it is. Only configuration files, which no node writes, name files.
GATED_IN_CHECKS = dict.fromkeys(("expected_statuses", "tls_ca_file", "tls_cert_file", "tls_key_file"), 12)
#: The fields that a held node does write, because the releases skip unknown keys of these files.
IGNORED = {"CheckSpec.enable_flap_damping"}
#: The keys of a definition that are accepted only if they are empty, and are never stored.
NEVER_STORED = (".ai",)
MARKER = re.compile(r"^(?:FORMAT|MAGIC) = .*", re.MULTILINE)
FIELDS = """
import dataclasses, json
from rostra.agent.checks.spec import CheckSpec
from rostra.agent.definitions.schema import SERVICE
from rostra.mesh.entries import KINDS
from rostra.server.state.engine.rows import CheckRow, ServiceRow
try:
    from rostra.agent.proxies.supervision.supervisor import Wanted
except ModuleNotFoundError:  # 0.7.0
    from rostra.agent.proxies.supervisor import Wanted

def paths(prefix, schema):
    yield prefix
    while hasattr(schema, "item"):
        schema = schema.item
    for field in getattr(schema, "fields", ()):
        yield from paths(f"{prefix}.{field.name}", field.type)

found = [f"{kind.__name__}.{field.name}" for kind in (CheckSpec, Wanted) for field in dataclasses.fields(kind)]
found += [f"{row.__name__}.{name}" for row in (CheckRow, ServiceRow) for name in row._fields]
found += [path for name, schema in {**KINDS, "service": SERVICE}.items() for path in paths(name, schema)]
print(json.dumps(found))
"""


def ungated(additions: set[str], version: str) -> set[str]:
    """Return the additions that a node held at this version could write. A gated field covers its own fields."""
    gated = tuple(f"{name}." for name, level in GATED.items() if level > LEVELS[version])
    in_checks = "|".join(name for name, level in GATED_IN_CHECKS.items() if level > LEVELS[version])
    others = {name for name in additions if not re.search(rf"(CheckSpec|\.checks?)\.({in_checks})$", name)}
    return {name for name in others if not f"{name}.".startswith(gated)}


def sources(package: Path) -> dict[str, str]:
    files = (file for tree in ("agent", "runtime", "server", "wire") for file in (package / tree).rglob("*.py"))
    return {str(file.relative_to(package)): file.read_text() for file in files}


@pytest.fixture
def released(version: str, tmp_path: Path) -> dict[str, str]:
    return sources(Path(release(version, tmp_path)["PYTHONPATH"], "rostra"))


def test_release_knows_the_fields_of_registrations_and_configuration_entries(version: str, tmp_path: Path) -> None:
    known = json.loads(run_in(release(version, tmp_path), FIELDS))
    stored = {name for name in json.loads(run_in({}, FIELDS)) if not name.endswith(NEVER_STORED)}
    assert ungated(stored - set(known) - IGNORED, version) == set()


def test_format_markers_are_those_of_the_release(version: str, released: dict[str, str]) -> None:
    ours = sources(Path(rostra.__file__).parent)
    markers = {name: found for name, text in released.items() if (found := MARKER.findall(text))}
    assert "runtime/storage/data_directory.py" in markers
    changed = {name for name, found in markers.items() if MARKER.findall(ours.get(name, "")) != found}
    assert ungated(changed, version) == set()


def test_release_knows_every_essential_file(version: str, released: dict[str, str]) -> None:
    text = "".join(released.values())
    essential = {file.pattern for file in FILES if file.is_essential}
    unknown = {pattern for pattern in essential if f'"{Path(pattern).name.rstrip("*")}' not in text}
    assert ungated(unknown, version) == set()
