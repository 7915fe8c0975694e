"""The owner of configuration entries in `rostra config apply` and `diff`."""

from pathlib import Path
from typing import Any

import pytest

from rostra.mesh.entries import KINDS


@pytest.mark.parametrize(("protocol", "is_warned"), [("grpc", True), ("http", False)])
def test_change_of_an_owned_entry_without_an_owner_is_warned_of(
    protocol: str, is_warned: bool, rostra_cli: Any, agent: Any, tmp_path: Path
) -> None:
    stored = {"Kind": "service-defaults", "Name": "web", "Protocol": "http", "Meta": {"rostra-owner": "shop"}}
    for kind in KINDS:
        agent.on("GET", f"/v1/config/{kind}", [stored | {"ModifyIndex": 7}] if kind == stored["Kind"] else [])
    file = tmp_path / "web.hcl"
    file.write_text(f'Kind = "service-defaults"\nName = "web"\nProtocol = "{protocol}"\n')

    done = rostra_cli("config", "diff", str(file))

    assert ('Warning: service-defaults/web belongs to "shop"' in done.err) is is_warned
