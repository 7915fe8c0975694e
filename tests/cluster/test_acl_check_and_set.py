"""`rostra acl … update` and `delete` with `-cas` change an object only if nobody else has changed it."""

from pathlib import Path

import pytest

from tests.support.acl_cluster import acl_cluster, manage
from tests.support.cluster.history import Cli, call, cli

pytestmark = pytest.mark.slow
__all__ = ["cli"]  # a fixture


@pytest.mark.parametrize("kind", ["policy", "role", "token"])
async def test_stale_index_changes_nothing(tmp_path: Path, cli: Cli, kind: str) -> None:
    async with acl_cluster(tmp_path) as (_, (api,)):
        created = await manage(api, "PUT", f"acl/{kind}", {"Name": "ops"})
        object_id = created.get("ID") or created["AccessorID"]
        where = f"acl/{kind}/{object_id}"
        update = f"acl {kind} update -id={object_id} -no-merge -description"
        delete = f"acl {kind} delete -id={object_id}"
        stale = f"-modify-index={created['ModifyIndex']}"
        await cli(api, f"{update}=theirs -cas {stale}")
        theirs = await manage(api, "GET", where)
        assert theirs["Description"] == "theirs"

        for line in (f"{update}=mine", delete):
            assert "nothing was done" in await cli(api, f"{line} -cas {stale}", 1)
            assert "-modify-index requires -cas" in await cli(api, f"{line} {stale}", 1)
            for flags in ("-cas", "-cas -modify-index=0"):
                assert "-cas requires a -modify-index above 0" in await cli(api, f"{line} {flags}", 1)
        assert await manage(api, "GET", where) == theirs

        current = f"-cas -modify-index={theirs['ModifyIndex']}"
        await cli(api, f"{delete} {current}")
        assert (await call(api, "GET", where)).status != 200
        await cli(api, f"{delete} {current}", 1)
