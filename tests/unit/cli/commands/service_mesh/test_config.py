"""`rostra config`, and the commands of `rostra intention` that read the same files."""

import json
from pathlib import Path
from typing import Any

import pytest

from rostra.mesh.entries import KINDS, schema
from tests.support.mesh_certs import MeshCA
from tests.support.mesh_entries import all_http, entry, intentions, permission


def files(directory: Path, *entries: Any) -> str:
    directory.mkdir(exist_ok=True)
    for one in entries:
        (directory / f"{one['Kind']}.json").write_text(json.dumps(one))
    return str(directory)


def test_schema_lists_the_kinds_and_shows_that_of_one(rostra_cli: Any) -> None:
    assert [line.split()[0] for line in rostra_cli("config", "schema").out.splitlines()] == [*KINDS]
    assert json.loads(rostra_cli("config", "schema", "mesh").out) == schema(KINDS["mesh"])
    done = rostra_cli("config", "schema", "service-routr")
    assert done.status == 1
    assert "service-router" in done.err


def test_a_diff_says_that_a_private_key_changes_and_shows_neither(rostra_cli: Any, agent: Any, tmp_path: Path) -> None:
    pairs = [MeshCA().leaf("shop") for _ in range(2)]
    old, new = (entry("inline-certificate", "shop", Certificate=one.cert_pem, PrivateKey=one.key_pem) for one in pairs)
    agent.on("GET", "/v1/config/inline-certificate", [old | {"ModifyIndex": 7}])
    agent.on("PUT", "/v1/config/apply", {"Applied": True, "Warnings": []})
    for verb, status in (("diff", 2), ("apply", 0)):
        done = rostra_cli("config", verb, files(tmp_path, new))
        assert done.status == status
        assert [line[0] for line in done.out.splitlines() if "PrivateKey" in line] == [*"-+"]
        assert not [one for one in pairs if one.key_pem.splitlines()[2] in done.out + done.err]
    assert agent.asked[-1].json()["Write"][0]["PrivateKey"] == new["PrivateKey"]


def test_lint_finds_a_split_to_a_subset_that_no_resolver_defines(rostra_cli: Any, tmp_path: Path) -> None:
    splitter = entry("service-splitter", "api", Splits={"Weight": 100, "ServiceSubset": "v2"})
    resolver = entry("service-resolver", "api", Subsets={"v1": {}})
    done = rostra_cli("intention", "lint", files(tmp_path, all_http(), splitter, resolver))
    assert done.status == 1
    assert done.out == 'contradiction: service "api" does not have a subset named "v2"\n'


@pytest.mark.parametrize(
    ("match", "may_differ"),
    [({"PathPrefix": "/a"}, False), ({"PathRegex": "/a+"}, True), ({"Header": {"Name": "x", "Regex": "a+"}}, True)],
)
def test_a_plan_says_where_it_cannot_be_complete(rostra_cli: Any, tmp_path: Path, match: Any, may_differ: bool) -> None:
    old = files(tmp_path / "old", all_http(), intentions("db", web="deny"))
    new = files(tmp_path / "new", all_http(), intentions("db", web=[permission("allow", **match)]))
    done = rostra_cli("intention", "plan", "-format=json", f"-against={old}", new)
    rules = [one["Rule"] for one in json.loads(done.out)]
    assert done.status == 2
    assert rules == ["may-differ" if may_differ else "newly-allowed"]


def test_list_prints_the_entries_as_json_on_request(rostra_cli: Any, agent: Any) -> None:
    entries = [entry("service-defaults", "api", Protocol="http")]
    agent.on("GET", "/v1/config/service-defaults", entries)
    assert rostra_cli("config", "list", "-kind=service-defaults").out == "api\n"
    assert json.loads(rostra_cli("config", "list", "-kind=service-defaults", "-format=json").out) == entries


KUBERNETES = "apiVersion: consul.hashicorp.com/v1alpha1\nkind: ServiceIntentions\nmetadata:\n  name: db\n"
HCL = 'Kind = "service-defaults"\nName = "db"\n'


@pytest.mark.parametrize(
    ("name", "text", "remedy"),
    [
        ("allow.yaml", KUBERNETES, "Kubernetes resources are not supported"),
        ("db.HCL", HCL, "in lower case"),
        ("db.hcl.txt", HCL, "must end in .hcl or .json"),
        ("db", '{"kind":"service-defaults"}', "must end in .hcl or .json"),
        (".db.hcl", HCL, "must not begin with a dot"),
    ],
)
@pytest.mark.parametrize("command", ["intention lint", "config validate"])
def test_skipped_file_that_looks_like_an_entry_is_named(rostra_cli, tmp_path, command, name, text, remedy):
    (tmp_path / name).write_text(text)
    (tmp_path / "kustomization.yaml").write_text("kind: Kustomization\n")
    (tmp_path / "db.hcl~").write_text(HCL)
    assert rostra_cli(*command.split(), str(tmp_path)).status == 1
    beside_an_entry = rostra_cli(*command.split(), files(tmp_path, all_http()))
    assert beside_an_entry.status == 0
    (warning,) = beside_an_entry.err.splitlines()
    assert str(tmp_path / name) in warning
    assert remedy in warning


def test_lint_of_an_empty_directory_fails(rostra_cli, tmp_path):
    done = rostra_cli("intention", "lint", str(tmp_path))
    assert done.status == 1
    assert "no file is named *.hcl or *.json" in done.out


def test_kubernetes_resource_is_refused_by_name(rostra_cli, tmp_path):
    (tmp_path / "allow.yaml").write_text("---\n" + KUBERNETES)
    done = rostra_cli("config", "validate", str(tmp_path / "allow.yaml"))
    assert done.status == 1
    assert "Kubernetes resources are not supported" in done.err


@pytest.mark.parametrize(
    "padded",
    [
        intentions("db", **{"batch ": "deny"}),
        intentions("batch ", web="deny"),
        entry("service-resolver", "db", Redirect={"Service": "batch "}),
    ],
)
def test_name_with_surrounding_space_gets_a_warning(rostra_cli, tmp_path, padded):
    warning = '"batch " does not match "batch"'
    assert warning in rostra_cli("intention", "lint", files(tmp_path, padded)).out
    assert warning in rostra_cli("config", "validate", str(tmp_path)).err
