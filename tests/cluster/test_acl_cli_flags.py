"""Flags of `rostra acl` that current Consul added, against a real server."""

import asyncio
import json

from rostra.cli.main import main
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage


async def test_a_token_has_a_name_and_is_read_expanded(tmp_path, capsys):
    async with acl_cluster(tmp_path) as (_, (api,)):

        async def token(*words):
            capsys.readouterr()
            flags = [f"-http-addr={api.host}:{api.port}", f"-token={MANAGEMENT_TOKEN}"]
            assert await asyncio.to_thread(main, ["acl", "token", *words, *flags]) == 0, capsys.readouterr()
            return capsys.readouterr().out

        await manage(api, "PUT", "acl/policy", {"Name": "ops", "Rules": 'operator = "read"'})
        await manage(api, "PUT", "acl/role", {"Name": "team", "Policies": [{"Name": "ops"}]})
        made = json.loads(await token("create", "-name=first", "-role-name=team", "-format=json"))
        which = f"-accessor-id={made['AccessorID']}"
        assert json.loads(await token("update", which, "-description=d", "-format=json"))["Name"] == "first"
        assert json.loads(await token("update", which, "-name=second", "-format=json"))["Name"] == "second"

        shown = await token("read", which, "-expanded")
        for text in ("second", "Role Name: team", "Policy Name: ops", 'operator = "read"', "Default Policy: deny"):
            assert text in shown
        assert "Policy Name: global-management" in await token("read", "-self", "-expanded")
