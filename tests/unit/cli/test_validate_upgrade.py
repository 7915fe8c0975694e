"""The warnings of `rostra validate` about keys that earlier releases ignored."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from rostra.agent import config
from rostra.runtime.storage.data_directory import DataDirectory
from tests.support.agent.fake import Done


def config_file(directory: Path, keys: dict[str, Any]) -> str:
    base = {"server": True, "datacenter": "dc2", "bind_addr": "127.0.0.1", "data_dir": str(directory / "data")}
    (directory / "a.json").write_text(json.dumps(base | keys))
    return str(directory / "a.json")


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ({"primary_datacenter": "dc1"}, "remove this key; to replace them with those of dc1, run `rostra link follow"),
        ({"retry_join_wan": ["127.0.0.2"]}, "retry_join_wan: ignored before 0.3.0; now the cluster links"),
        ({"retry_join_wan": ["provider=aws tag_key=a tag_value=b"]}, "retry_join_wan: ignored before 0.3.0"),
        ({"start_join_wan": ["127.0.0.2"]}, "start_join_wan: ignored before 0.3.0"),
        ({"primary_gateways": ["127.0.0.2:8443"]}, "primary_gateways: ignored before 0.3.0"),
        ({"acl_datacenter": "dc2"}, "now it enables ACLs"),
        ({"connect": {"enabled": False}}, "now the mesh CA is disabled"),
    ],
)
def test_only_a_node_with_data_is_warned(
    tmp_path: Path, rostra_cli: Callable[..., Done], keys: dict[str, Any], text: str
) -> None:
    file = config_file(tmp_path, keys)
    assert "Warning" not in rostra_cli("validate", file).err

    DataDirectory.lock(tmp_path / "data").release()
    done = rostra_cli("validate", file)
    assert done.status == 0
    assert done.out == "Configuration is valid!\n"
    assert done.err.count("Warning") - done.err.count("after the upgrade") == 1
    assert text in done.err
    assert text not in "".join(config.validate([file]).warnings)  # which an agent logs at each start


@pytest.mark.parametrize(
    "keys",
    [{"primary_datacenter": "dc2"}, {"primary_datacenter": "dc1", "server": False}, {"connect": {"enabled": True}}],
)
def test_values_that_change_nothing_get_no_warning(tmp_path: Path, keys: dict[str, Any]) -> None:
    DataDirectory.lock(tmp_path / "data").release()
    assert config.validate([config_file(tmp_path, keys)]).upgrade_warnings == ()


def test_keys_that_the_running_release_applies_get_no_warning(tmp_path: Path) -> None:
    file = config_file(tmp_path, {"retry_join_wan": ["127.0.0.2"], "auto_reload_config": True})
    DataDirectory.lock(tmp_path / "data").release()
    (tmp_path / "data" / "server").mkdir()
    for socket, count in (("agent.sock", 1), ("server/lease.sock", 0)):
        (tmp_path / "data" / socket).touch()
        assert len(config.validate([file]).upgrade_warnings) == count
