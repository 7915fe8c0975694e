"""The role's choice of a wheelhouse, its list of ports, and its preflight for platforms that the lab cannot imitate."""

import tarfile

import pytest

from tests.support.ansible import plugin
from tests.support.lab.small_bundle import write_bundle

choose = plugin("plugin_utils.wheelhouse").choose
ports_of = plugin("plugin_utils.ports").ports_of
preflight = plugin("plugin_utils.preflight")

HOST = {
    "machine": "x86_64",
    "glibc": [2, 34],
    "kernel": [5, 14],
    "systemd": 252,
    "ptrace_scope": 1,
    "free_mb": 1,
    **dict.fromkeys(("is_new", "destroys_sockets", "has_version"), True),
    **dict.fromkeys(("is_noexec", "is_fips", "needs_file", "has_package", "has_firewalld", "has_rules"), False),
    "missing_programs": [],
    "hidden_directories": [],
    "ephemeral_ports": [0, 0],
    "has_reserved_ports": False,
    "bundle": {"version": "1.2.3", "revision": 1, "id": "a"},
}
MODEL = {
    **dict.fromkeys(("envoy", "firewall", "firewalld", "is_packaged", "consul_command"), False),
    "package": "",
    "envoy_package": "",
    "here": "/",
    "install_dir": "/opt/rostra",
    "least_free_mb": 0,
    "addons": [],
    "clouds": [],
    "config_entries": [],
    "config": {},
    "data_dir": "/data",
    "user": "rostra",
    "agent_config": {"settings": {"server": False, "datacenter": "dc1", "retry_join": [], "ports": {}}},
}


@pytest.fixture
def pattern(tmp_path):
    write_bundle(tmp_path, architecture="aarch64")
    write_bundle(tmp_path, addons=("envoy", "aws"))
    return f"{tmp_path}/*.tar.gz"


def judge(pattern, version, found=None, **given):
    model = MODEL | {"wheelhouse": str(pattern), "version": version} | given
    return preflight.judge(model, HOST | (found or {}), "s1", [])


@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
def test_host_gets_the_archive_of_its_architecture(pattern, machine):
    chosen = choose(pattern, HOST | {"machine": machine, "glibc": [2, 28]}, [])
    assert chosen == {"archive": pattern.replace("*", f"rostra-1.2.3-1-{machine}")}


@pytest.mark.parametrize(
    ("facts", "addons", "remedy"),
    [
        ({"machine": "aarch64"}, ["envoy"], "make wheelhouse ARCH=aarch64 ENVOY=1"),
        ({}, ["aws", "gce"], 'make wheelhouse ARCH=x86_64 CLOUDS="aws gce"'),
        ({"glibc": [2, 28]}, ["envoy"], "glibc 2.28: use a distribution with glibc 2.30 or later"),
        ({"glibc": []}, [], "not glibc: use a distribution with glibc 2.28 or later"),
    ],
)
def test_host_that_no_archive_fits_gets_a_remedy(pattern, facts, addons, remedy):
    assert choose(pattern, HOST | facts, addons)["problem"].endswith(remedy)


def test_mixed_revisions_and_damaged_archives_are_refused(pattern, tmp_path):
    other = write_bundle(tmp_path, revision=2)
    assert "the versions 1.2.3-1, 1.2.3-2" in choose(pattern, HOST, [])["problem"]
    other.write_bytes(other.read_bytes()[:40])
    assert f"{other} cannot be read" in choose(pattern, HOST, [])["problem"]


def test_archive_of_wheels_is_needed_only_by_a_host_that_lacks_its_version(tmp_path):
    with tarfile.open(tmp_path / "old.tar.gz", "w:gz") as archive:
        archive.addfile(tarfile.TarInfo("./INDEX"))
    assert judge(archive.name, "0.7.0", {"bundle": {}})["problems"] == []

    (problem,) = judge(archive.name, "0.7.0", {"bundle": {}, "has_version": False, "needs_file": True})["problems"]

    assert "run the play with the collection of 0.7.0" in problem


def test_new_revision_is_refused_under_the_name_of_an_installed_one(pattern, tmp_path):
    write_bundle(tmp_path, revision=2)

    (problem,) = judge(pattern, "1.2.3")["problems"]

    assert "rostra_wheelhouse has 1.2.3-2, but /opt/rostra/1.2.3 already holds 1.2.3-1" in problem


def test_installed_release_can_be_selected_but_takes_no_addon_of_another(tmp_path):
    archive = write_bundle(tmp_path, revision=2, addons=("aws",))
    assert judge(archive, "1.2.3-1")["problems"] == []
    assert "already holds" in judge(archive, "1.2.3-1", {"needs_file": True}, addons=["aws"])["problems"][0]
    assert "takes no add-on" in judge(archive, "0.7.0", {"needs_file": True, "bundle": {}})["problems"][0]


@pytest.mark.parametrize(("build", "is_named"), [("a", False), ("b", True)])
def test_other_build_of_the_installed_revision_is_named(tmp_path, build, is_named):
    result = judge(write_bundle(tmp_path, id=build), "1.2.3-1")
    assert result["problems"] == []
    assert ["another build of 1.2.3-1" in line for line in result["limits"]] == [True] * is_named


@pytest.mark.parametrize(("clouds", "is_named"), [([], True), (["aws"], False)])
def test_cloud_auto_join_without_its_sdk_is_named(pattern, clouds, is_named):
    config = {"retry_join": ["provider=aws tag_key=a tag_value=b"]}
    result = judge(pattern, "1.2.3-1", {"needs_file": True}, config=config, clouds=clouds)
    assert ["add aws to rostra_clouds" in line for line in result["limits"]] == [True] * is_named


def test_only_tls_ports_are_opened_and_only_ephemeral_ports_are_reserved():
    services = [
        {
            "port": 40000,
            "Connect": {"SidecarService": {"Port": 40001, "Proxy": {"Upstreams": [{"LocalBindPort": 40002}]}}},
        },
        {"name": "exit", "kind": "terminating-gateway", "port": "8443"},
        {"name": "edge", "kind": "api-gateway", "port": 8080},
    ]
    entries = [{"Name": "edge", "Listeners": [{"Port": 40003}]}, {"Name": "elsewhere", "Listeners": [{"Port": 40004}]}]
    config = {"server": False, "ports": {"http": 40005, "https": -1}, "services": services}
    assert ports_of(config, entries, [32768, 60999]) == {
        "cluster": ["8301", "8443", "21000-21255", "40001"],
        "ephemeral": ["40001", "40002", "40003", "40005"],
    }


@pytest.mark.parametrize(
    ("kind", "facts", "expected"),
    [
        ("problems", {"kernel": [4, 18]}, "Linux 4.18: upgrade to 5.3"),
        ("problems", {"systemd": 239}, "systemd 239 is too old"),
        ("problems", {"is_fips": True}, "in FIPS mode"),
        ("problems", {"missing_programs": ["tar"]}, "tar is missing"),
        ("limits", {"ptrace_scope": 2}, "kernel.yama.ptrace_scope is 2"),
        ("limits", {"destroys_sockets": False}, "CONFIG_INET_DIAG_DESTROY"),
    ],
)
def test_preflight_names_the_obstacle(kind, facts, expected):
    (line,) = getattr(preflight, f"platform_{kind}")(MODEL | {"envoy": True}, HOST | facts)

    assert expected in line
