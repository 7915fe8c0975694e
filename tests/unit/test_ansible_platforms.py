"""The role's choice of a wheelhouse, its list of ports, and its preflight for platforms that the lab cannot imitate."""

import runpy
import tarfile

import pytest

from tests.support.ansible import Ansible, plugin
from tests.support.processes import REPO

choose = plugin("plugin_utils.wheelhouse").choose
ports_of = plugin("plugin_utils.ports").ports_of
preflight = plugin("plugin_utils.preflight")
pack = runpy.run_path(str(REPO / "deploy/packages/wheelhouse.py"))["pack"]


def host(*versions, **facts):
    pythons = [{"path": f"python{one}", "version": one, "problem": "", "has_venv": True} for one in versions]
    return {"machine": "x86_64", "glibc": [2, 34], "pythons": pythons} | facts


def wheels(directory, minor, machine, version="1.0.0"):
    directory.mkdir()
    (directory / f"rostra-{version}-py3-none-any.whl").touch()
    (directory / f"google_re2-1-1-cp3{minor}-cp3{minor}-manylinux2014_{machine}.manylinux_2_17_{machine}.whl").touch()
    (directory / f"cryptography-50-cp311-abi3-manylinux_2_34_{machine}.whl").touch()
    return directory


@pytest.fixture
def pattern(tmp_path):
    pack(wheels(tmp_path / "a", 12, "aarch64"), tmp_path / "arm.tar.gz")
    pack(wheels(tmp_path / "b", 12, "x86_64"), tmp_path / "intel.tar.gz")
    with tarfile.open(tmp_path / "released.tar.gz", "w:gz") as without_index:
        without_index.add(wheels(tmp_path / "c", 11, "x86_64"), ".")
    return f"{tmp_path}/*.tar.gz"


@pytest.mark.parametrize(
    ("facts", "archive", "python"),
    [
        (host("3.11", "3.12"), "released", "python3.11"),
        (host("3.13", "3.12"), "intel", "python3.12"),
        (host("3.11", "3.12", machine="aarch64"), "arm", "python3.12"),
    ],
)
def test_host_gets_its_first_python_that_an_archive_fits(pattern, facts, archive, python):
    chosen = choose(pattern, facts, False)
    assert (chosen["archive"], chosen["python"]) == (pattern.replace("*", archive), python)
    assert [wheel.partition("-")[0] for wheel in chosen["wheels"]] == ["cryptography", "google_re2", "rostra"]


@pytest.mark.parametrize(
    ("facts", "envoy", "remedy"),
    [
        (host("3.13"), False, "FOR=3.13 ARCH=x86_64"),
        (host("3.11", machine="aarch64"), False, "FOR=3.11 ARCH=aarch64"),
        (host("3.11", glibc=[2, 31]), False, "FOR=3.11 ARCH=x86_64"),
        (host("3.11"), True, "ENVOY=1"),
        (host(), False, "rostra_python"),
    ],
)
def test_host_that_no_archive_fits_gets_a_remedy(pattern, facts, envoy, remedy):
    assert choose(pattern, facts, envoy)["problem"].endswith(remedy)


def test_mixed_versions_and_damaged_archives_are_refused(pattern, tmp_path):
    other = tmp_path / "other.tar.gz"
    pack(wheels(tmp_path / "d", 11, "x86_64", "1.0.1"), other)
    assert "the versions 1.0.0, 1.0.1" in choose(pattern, host("3.11"), False)["problem"]
    other.write_bytes(other.read_bytes()[:40])
    assert "other.tar.gz cannot be read" in choose(pattern, host("3.11"), False)["problem"]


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
        ("problems", {"glibc": []}, "not glibc"),
        ("problems", {"glibc": [2, 28]}, "glibc 2.31 or later"),
        ("problems", {"missing_programs": ["tar"]}, "tar is missing"),
        ("limits", {"ptrace_scope": 2}, "kernel.yama.ptrace_scope is 2"),
        ("limits", {"destroys_sockets": False}, "CONFIG_INET_DIAG_DESTROY"),
    ],
)
def test_preflight_names_the_obstacle(kind, facts, expected):
    supported = host(kernel=[5, 14], systemd=252, is_new=True, ptrace_scope=1, destroys_sockets=True)
    supported |= {"missing_programs": [], "hidden_directories": [], "is_noexec": False, "has_firewalld": False}
    model = {"envoy": True, "package": "", "envoy_package": "", "firewall": False}

    (line,) = getattr(preflight, f"platform_{kind}")(model, supported | facts)

    assert expected in line


@pytest.mark.parametrize(("release", "is_refused"), [("final", False), ("candidate", True)])
def test_prerelease_of_python_is_refused(release, is_refused, tmp_path, monkeypatch):
    pytest.importorskip("ansible.module_utils.basic")
    monkeypatch.syspath_prepend(Ansible(tmp_path).directory)
    problem_of = runpy.run_path(str(REPO / "deploy/ansible/plugins/modules/rostra_host_info.py"))["problem_of"]
    python = {"path": "/none", "library": "/none", "version": "3.11", "has_blake2": True, "missing": []}
    assert ("is a prerelease" in problem_of(python | {"release": release})) is is_refused
