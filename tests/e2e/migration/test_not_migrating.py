"""A cluster that is not migrating does not import the migration's packages, even to say so."""

import pytest

from tests.support.processes import Processes, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


def test_agent_and_server_do_not_import_the_migration(processes: Processes) -> None:
    logging_imports = {"PYTHONPROFILEIMPORTTIME": "1"}
    agent = processes.agent("s1", "-server", "-bootstrap", data_dir=processes.directory / "s1", env=logging_imports)
    eventually("the server is ready", agent.is_registered, 15)
    assert agent.api.write_key("a", "1")
    assert agent.api.get("/v1/operator/migration").json()["Phase"] == "none"
    imported = {line.rpartition(" ")[2] for line in agent.process.log.splitlines() if "import time:" in line}
    assert {"rostra.server.methods.migration", "rostra.agent.api.copied"} <= imported
    packages = ("rostra.server.migration.", "rostra.agent.migration.", "rostra.cli.migration.")
    assert [name for name in imported if name.startswith(packages)] == []
