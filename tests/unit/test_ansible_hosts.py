"""The code that the collection's modules run on a host, in this process."""

import importlib
import os
import socket
import subprocess
from types import SimpleNamespace

import pytest

from tests.support.ansible import Ansible, plugin
from tests.support.lab.small_bundle import write_bundle

pytest.importorskip("ansible.module_utils.basic")
intentions = plugin("module_utils.intentions")
listeners = plugin("module_utils.agent_config").listeners


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Ansible(tmp_path).directory)
    return lambda name: importlib.import_module(f"ansible_collections.rostra.rostra.plugins.{name}")


@pytest.fixture
def strict_umask():
    previous = os.umask(0o077)
    yield
    os.umask(previous)


@pytest.fixture
def install(load, tmp_path):
    """Return a function that installs a small bundle with the given add-ons, as a play's module does."""

    def run_command(words, **_options):
        done = subprocess.run(words, capture_output=True, text=True, check=False)
        return done.returncode, done.stdout, done.stderr

    def get_bin_path(name, required):
        return "true" if name == "sync" else name  # that would flush the files of all other tests too

    def installed(*addons, size=None):
        module = SimpleNamespace(get_bin_path=get_bin_path, run_command=run_command)
        wanted = {"install_dir": tmp_path, "version": "1.2.3-1", "is_packaged": False, "addons": addons}
        installation = load("module_utils.installation").Installation(module, wanted)
        archive = write_bundle(tmp_path / "wheels", addons=("envoy", "aws", "gce"))
        archive.write_bytes(archive.read_bytes()[:size])
        installation._install(archive)
        return installation

    return installed


def test_installation_is_readable_and_leaves_the_umask_to_later_tasks(install, strict_umask):
    root = install("aws").version

    assert {path.stat().st_mode & 0o777 for path in (root, *root.rglob("*"))} == {0o755, 0o644}
    assert os.umask(0o077) == 0o077


def test_launcher_names_the_python_of_its_own_version(install):
    root = install().version

    assert (root / "bin/rostra").read_text() == f"#!{root}/bin/python\nmain()\n"
    assert os.access(root / "bin/rostra", os.X_OK)


def test_addon_is_added_without_touching_the_installed_files(install):
    root = install("aws").version
    python = (root / "bin/python").stat()
    assert [path.parent.name for path in root.glob("addons/*/*")] == ["aws"]
    assert (root / "addons/envoy").is_dir()

    installation = install("aws", "envoy")

    assert sorted(path.parent.name for path in root.glob("addons/*/*")) == ["aws", "envoy"]
    assert (root / "bin/python").stat() == python
    assert not installation.needs_file()


def test_truncated_archive_leaves_nothing(install, tmp_path, strict_umask):
    with pytest.raises(OSError, match="tar failed"):
        install(size=-20)

    assert [path.name for path in tmp_path.iterdir()] == ["ansible_collections"]
    assert os.umask(0o077) == 0o077


@pytest.mark.parametrize(("marks", "is_kept"), [({}, True), ({"owner-action": "deny"}, False)])
def test_unlisted_deny_without_the_owners_mark_is_kept_and_attributed_to_an_earlier_release(marks, is_kept):
    deny = {"SourceName": "web", "DestinationName": "db", "Action": "deny", "Description": ""}
    warnings = []

    plan = intentions.plan_intentions(
        [deny | {"Meta": {"owner": "play", **marks}}],
        {},
        warnings.append,
        owner="play",
        prune_peers=False,
        keep_destinations=(),
    )

    (warning,) = warnings
    assert plan.changed() == ([] if is_kept else [("web", "db")])
    assert ("someone else or a release before 0.5.0 wrote its deny" in warning) is is_kept
    assert ("rostra intention delete" in warning) is is_kept


def test_listeners_have_their_own_address_or_that_of_their_kind():
    config = {"client_addr": "127.0.0.1 ::1", "bind_addr": "10.0.0.1", "addresses": {"dns": "0.0.0.0"}, "server": False}
    config["ports"] = {"http": 80, "dns": 53, "https": -1, "serf_lan": 9301, "server": 9300}
    expected = [["http", "127.0.0.1", 80], ["http", "::1", 80], ["dns", "0.0.0.0", 53], ["serf_lan", "10.0.0.1", 9301]]
    assert listeners(config) == expected


def test_only_a_new_listener_on_another_programs_port_is_unusable(load, tmp_path, monkeypatch):
    host_info = load("modules.rostra_host_info")
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        wanted = [["http", "127.0.0.1", port], ["grpc", "unix:///run/grpc", port]]
        (tmp_path / "node-id").touch()
        assert host_info.unusable_listeners(wanted, [], tmp_path) == []  # the port belongs to the node's user

        monkeypatch.setattr(host_info, "ports_of_user", lambda uid: set())

        assert host_info.unusable_listeners(wanted, [], tmp_path) == [[*wanted[0], "another program uses that port"]]
        assert host_info.unusable_listeners(wanted, wanted, tmp_path) == []
        assert host_info.unusable_listeners(wanted, [], tmp_path / "new") == []
