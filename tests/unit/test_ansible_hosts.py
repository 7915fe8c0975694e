"""The code that the collection's modules run on a host, in this process."""

import contextlib
import importlib
import os
import socket
from types import SimpleNamespace

import pytest

from tests.support.ansible import Ansible, plugin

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


@pytest.mark.parametrize("fails", [False, True])
def test_installation_is_readable_and_leaves_the_umask_to_later_tasks(load, tmp_path, monkeypatch, strict_umask, fails):
    module = SimpleNamespace(get_bin_path=lambda name, required: name, run_command=lambda *_, **__: (0, "", ""))
    wanted = {"install_dir": tmp_path, "version": "1.2.3", "is_packaged": False, "envoy": False}
    installation = load("module_utils.installation").Installation(module, wanted)

    def unpack(*_arguments, **_options):
        installation.version.mkdir()
        if fails:
            raise OSError("the disk is full")

    monkeypatch.setattr(installation, "_unpack", unpack)

    with pytest.raises(OSError, match="disk is full") if fails else contextlib.nullcontext():
        installation._install({"archive": "rostra.tar.gz", "wheels": [], "python": "python3"})

    assert installation.version.stat().st_mode & 0o777 == 0o755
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
