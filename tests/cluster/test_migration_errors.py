"""A migration that cannot run must not stop the servers: they all have the same row, and would all stop."""

import json

import pytest

from rostra.runtime.observability import conditions
from rostra.server.state.transfer.migration import BeginMigration
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

BAD_CERTIFICATE = json.dumps({"ca_pem": "not a certificate", "client_pem": ""})


@pytest.mark.parametrize("credentials", ["not JSON", "{}", BAD_CERTIFICATE])
async def test_servers_log_unusable_credentials_and_keep_running(tmp_path, capsys, credentials):
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leading()
        sealed = (await leader.parts.seal_keys.sealer())("migration", credentials)
        await leader.node.own_write(BeginMigration((), sealed))
        logged = []

        def all_servers_retry():
            logged.extend(capsys.readouterr().err.splitlines())
            if credentials == BAD_CERTIFICATE:
                return sum("cannot resume the migration" in line for line in logged) == len(cluster.names)
            return any(condition.part == "migration" for condition in conditions.current())

        await eventually(all_servers_retry)
        await leader.node.own_write(BeginMigration(("replaced",), sealed))
        assert leader.node.tables.migration.get("").addresses == ("replaced",)
        assert not [line for line in logged if "fatal error" in line]
