"""`rostra connect expose` against a real server."""

import asyncio

from rostra.cli.main import main
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage


async def test_expose_adds_to_the_gateway_and_allows_it(tmp_path, capsys):
    async with acl_cluster(tmp_path) as (_, (api,)):

        async def expose(service, *flags):
            words = [f"-http-addr={api.host}:{api.port}", f"-token={MANAGEMENT_TOKEN}", "-ingress-gateway=edge"]
            return await asyncio.to_thread(main, ["connect", "expose", *words, f"-service={service}", *flags])

        await manage(api, "PUT", "config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
        permissions = [{"Action": "allow", "HTTP": {"PathExact": "/"}}]
        limited = {
            "Kind": "service-intentions",
            "Name": "api",
            "Sources": [{"Name": "edge", "Permissions": permissions}],
        }
        await manage(api, "PUT", "config", limited)
        http = ("-port=8080", "-protocol=http")
        for words in (("web", *http), ("api", *http), ("default/web", *http, "-host=web.example")):
            assert await expose(*words) == 0, capsys.readouterr()
        assert await expose("db", "-port=8080") == 1
        assert 'conflicting protocol "http"' in capsys.readouterr().err
        assert await expose("team/db", "-port=5432") == 1

        (listener,) = (await manage(api, "GET", "config/ingress-gateway/edge"))["Listeners"]
        assert [(one["Name"], one.get("Hosts")) for one in listener["Services"]] == [
            ("web", ["web.example"]),
            ("api", None),
        ]
        intentions = await manage(api, "GET", "connect/intentions")
        assert {one["DestinationName"]: one.get("Action") or "" for one in intentions} == {"web": "allow", "api": ""}

        await manage(api, "PUT", "connect/intentions/exact?source=edge&destination=web", {"Action": "deny"})
        assert await expose("web", *http) == 1
        assert "rostra intention delete edge web" in capsys.readouterr().err
        assert (await manage(api, "GET", "connect/intentions/exact?source=edge&destination=web"))["Action"] == "deny"
