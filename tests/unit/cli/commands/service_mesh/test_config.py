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


def test_lint_notes_a_deny_that_covers_more_than_in_consul_and_still_passes(rostra_cli: Any, tmp_path: Path) -> None:
    directory = files(tmp_path, all_http(), intentions("db", web=[permission("deny", PathExact="/secret")]))
    done = rostra_cli("intention", "lint", "-default=allow", directory)
    assert done.status == 0
    assert ": note: stricter: web => db: since 0.8, Permissions[0] denies /secret whatever the case" in done.out
    assert done.out.endswith("No errors or warnings in 2 entries\n")
    assert 'failures="0"' in rostra_cli("intention", "lint", "-format=junit", directory).out
    assert rostra_cli("intention", "lint", "-default=deny", directory).out == "No findings in 2 entries\n"


def test_list_prints_the_entries_as_json_on_request(rostra_cli: Any, agent: Any) -> None:
    entries = [entry("service-defaults", "api", Protocol="http")]
    agent.on("GET", "/v1/config/service-defaults", entries)
    assert rostra_cli("config", "list", "-kind=service-defaults").out == "api\n"
    assert json.loads(rostra_cli("config", "list", "-kind=service-defaults", "-format=json").out) == entries


KUBERNETES = "apiVersion: consul.hashicorp.com/v1alpha1\nkind: ServiceIntentions\nmetadata:\n  name: db\n"
HCL = 'Kind = "service-defaults"\nName = "db"\n'
YAML = "Kind: service-defaults\nName: db\n"
MISNAMED = [
    ("allow.yaml", KUBERNETES, "Kubernetes resources are not supported"),
    ("db.yml", YAML, "YAML"),
    ("db.toml", HCL, "TOML is not supported"),
    ("db.HCL", HCL, "in lower case"),
    *((name, HCL, "must end in .hcl or .json") for name in ("db.hlc", "db.hcl.txt", "db-old.hlc", "db.ini")),
    ("db", '{"kind":"service-defaults"}', "must end in .hcl or .json"),
    ("db", 'Name = "db" Kind = "service-defaults"', "must end in .hcl or .json"),
    ("db", YAML, "must end in .hcl or .json"),
]
SET_ASIDE = [
    *(
        (f"db.hcl{suffix}", HCL, "must end in .hcl or .json")
        for suffix in (".example", ".disabled", ".j2", ".OFF", "-old", "_disabled", ".2027-01-03", ".dpkg-old")
    ),
    ("db.disabled", HCL, "must end in .hcl or .json"),
    ("db.yaml.disabled", YAML, "must end in .hcl or .json"),
    ("db.example.yaml", YAML, "YAML"),
    (".db.yaml", YAML, "YAML"),
    (".archive/db.yaml", YAML, "directory"),
    ("db.json.j2", '{"Name": {{ name }}, "Kind": "service-defaults"}', "must end in .hcl or .json"),
    (".db.hcl", HCL, "must not begin with a dot"),
    (".d/db.hcl", HCL, "directory"),
    ("a/.d/b/db.hcl", HCL, "directory"),
]
NO_ENTRIES = {
    "README.md": f"# Example\n\n```\n{HCL}```\n",
    "README": HCL,
    "Makefile": f"list:\n\trostra config list -kind=service-defaults\n\techo '{HCL}'\n",
    "write": f"#!/bin/sh\nrostra config write - <<END\n{HCL}END\n",
    "main.tf": 'resource "consul_config_entry" "db" {\n  kind = "service-defaults"\n}\n',
    "kustomization.yaml": "kind: Kustomization\n",
    "kuma.yaml": "apiVersion: kuma.io/v1alpha1\nkind: Mesh\n",
    "values.yaml": "network:\n  kind: mesh\n",
    ".github/workflows/ci.yml": "steps:\n  - run: rostra config list -kind=service-defaults\n",
    "proxy-defaults.json.j2": HCL,  # the template of a file that is read
    "._proxy-defaults.json": "\0\5\26\7",
    **dict.fromkeys(("db.hcl~", "#db.hcl#", ".db.hcl.swp", "db.hcl.bak", "db.hcl.orig"), HCL),
    **dict.fromkeys((".git/db.hcl", "..data/db.hcl", "..2027_01_03/db.hcl", ".terraform/db.hcl"), HCL),
}


def put(directory: Path, texts: dict[str, str]) -> None:
    for name, text in texts.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


@pytest.fixture
def owned_entry(agent):
    """The cluster has one entry, of the owner `p`."""
    for kind in KINDS:
        agent.on("GET", f"/v1/config/{kind}", [])
    owned = entry("service-defaults", "db", Meta={"rostra-owner": "p"})
    agent.on("GET", "/v1/config/service-defaults", [owned | {"ModifyIndex": 7}])
    agent.on("PUT", "/v1/config/apply", {"Applied": True, "Warnings": []})


@pytest.mark.parametrize(("name", "text", "remedy"), MISNAMED)
def test_misnamed_entry_is_an_error(rostra_cli, agent, owned_entry, tmp_path, name, text, remedy):
    put(tmp_path, {name: text})
    directory = files(tmp_path, all_http())
    for command in ("config validate", "config diff", "config apply", "config apply -owner=p -prune", "intention plan"):
        done = rostra_cli(*command.split(), directory)
        assert done.status == 1
        assert done.err.startswith(f"{tmp_path / name}: looks like an entry")
        assert remedy in done.err
    assert not agent.asked


@pytest.mark.parametrize(("name", "text", "remedy"), MISNAMED)
def test_misnamed_entry_is_a_lint_finding(rostra_cli, tmp_path, name, text, remedy):
    put(tmp_path, {name: text})
    done = rostra_cli("intention", "lint", "-format=json", files(tmp_path, all_http()))
    assert done.status == 1
    (finding,) = json.loads(done.out)
    assert finding["Rule"] == "skipped-file"
    assert finding["Where"] == str(tmp_path / name)
    assert remedy in finding["Message"]


@pytest.mark.parametrize(("name", "text", "remedy"), SET_ASIDE)
def test_file_that_is_set_aside_only_gets_a_warning(rostra_cli, agent, owned_entry, tmp_path, name, text, remedy):
    put(tmp_path, {name: text})
    directory = files(tmp_path, all_http())
    for command in (("intention", "lint"), ("config", "validate"), ("config", "apply", "-owner=p", "-prune")):
        done = rostra_cli(*command, directory)
        assert done.status == 0
        assert remedy in done.err
    assert agent.asked[-1].json()["Delete"] == ["service-defaults/db"]


def test_broken_link_stops_only_deletions(rostra_cli, agent, owned_entry, tmp_path):
    (tmp_path / "shared").symlink_to("../not-mounted")
    command = ("config", "apply", "-owner=p", files(tmp_path, all_http()))
    assert rostra_cli(*command).status == 0

    done = rostra_cli(*command, "-prune")

    assert done.status == 1
    assert "shared is broken" in done.err
    assert agent.asked[-1].json()["Delete"] == []
    assert rostra_cli(*command, "-prune", "-force").status == 0
    assert agent.asked[-1].json()["Delete"] == ["service-defaults/db"]


def test_other_files_stop_neither_lint_nor_prune(rostra_cli, agent, owned_entry, tmp_path):
    put(tmp_path, NO_ENTRIES)
    directory = files(tmp_path, all_http())
    assert rostra_cli("intention", "lint", directory) == (0, "No findings in 1 entries\n", "")
    assert rostra_cli("config", "apply", "-owner=p", "-prune", directory).status == 0
    assert agent.asked[-1].json()["Delete"] == ["service-defaults/db"]


def test_hidden_directory_is_read_if_it_is_given(rostra_cli, tmp_path):
    put(tmp_path, {".d/db.hcl": HCL})
    assert rostra_cli("config", "validate", str(tmp_path / ".d"), str(tmp_path)) == (0, "Valid entries: 1\n", "")


def test_validate_warns_of_an_empty_directory(rostra_cli, tmp_path):
    done = rostra_cli("config", "validate", str(tmp_path))
    assert done == (0, "Valid entries: 0\n", f"Warning: {tmp_path}: no file ends in .hcl or .json\n")


@pytest.mark.parametrize("command", ["intention lint", "config apply", "config apply -prune"])
def test_empty_directory_only_gets_a_warning(rostra_cli, agent, owned_entry, tmp_path, command):
    done = rostra_cli(*command.split(), str(tmp_path))
    assert done.status == 0
    assert "no file ends in .hcl or .json" in done.err


def test_empty_directory_prunes_nothing_without_force(rostra_cli, agent, owned_entry, tmp_path):
    assert rostra_cli("config", "apply", "-owner=p", "-prune", str(tmp_path)).status == 1
    assert {one.method for one in agent.asked} == {"GET"}


def test_kubernetes_resource_is_refused_by_name(rostra_cli, tmp_path):
    (tmp_path / "allow.yaml").write_text("---\n" + KUBERNETES)
    done = rostra_cli("config", "validate", str(tmp_path / "allow.yaml"))
    assert done.status == 1
    assert "Kubernetes resources are not supported" in done.err


@pytest.mark.parametrize(
    "padded",
    [
        intentions("db", **{"batch ": "allow"}),
        intentions("batch ", web="allow"),
        entry("service-resolver", "db", Redirect={"Service": "batch "}),
    ],
)
def test_name_with_surrounding_space_gets_a_warning(rostra_cli, tmp_path, padded):
    warning = '"batch " does not match "batch"'
    assert warning in rostra_cli("intention", "lint", files(tmp_path, padded)).out
    assert warning in rostra_cli("config", "validate", str(tmp_path)).err


@pytest.mark.parametrize("name", ["batch,cron", "['batch']"])
def test_name_that_is_evidently_a_list_gets_a_warning(rostra_cli, tmp_path, name):
    warning = "is one name, and matches none of its parts"
    assert warning in rostra_cli("intention", "lint", files(tmp_path, intentions("db", **{name: "allow"}))).out
    assert warning in rostra_cli("config", "validate", str(tmp_path)).err
    files(tmp_path, intentions("db", **{name: "deny"}))
    assert rostra_cli("config", "validate", str(tmp_path)).status == 1


def test_lint_passes_query_parameters_and_headers_that_look_like_lists(rostra_cli, tmp_path):
    route = {"Match": {"HTTP": {"QueryParam": [{"Name": "[filter][id]", "Present": True}]}}}
    route["Destination"] = {"RequestHeaders": {"Set": {"Service": "a, b"}}}
    given = (entry("service-defaults", "db", Protocol="http"), entry("service-router", "db", Routes=[route]))
    assert "No findings" in rostra_cli("intention", "lint", files(tmp_path, *given)).out
