"""The environment variables with which Consul's commands choose a partition or a namespace."""

import pytest


@pytest.mark.parametrize("variable", ["CONSUL_PARTITION", "CONSUL_NAMESPACE"])
def test_another_partition_or_namespace_in_the_environment_is_refused(rostra_cli, agent, monkeypatch, variable):
    agent.on("PUT", "/v1/agent/force-leave/n", b"")
    monkeypatch.setenv(variable, "team")
    done = rostra_cli("force-leave", "n")
    assert done.status == 1
    assert f"{variable} is not supported" in done.err
    assert agent.asked == []
    monkeypatch.setenv(variable, "default")
    assert rostra_cli("force-leave", "n").status == 0
