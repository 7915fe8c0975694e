"""With `verify_incoming_rpc` and a CA, the shared secret alone admits no node and no datacenter."""

import pytest

from tests.support.processes import ROSTRA, ProcessCluster, eventually, run

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

REFUSAL = "needs a certificate of its CA"


def files_of_a_ca(directory):
    """Create a CA, and return the flags of a node that trusts it, and of one that also has a certificate."""
    directory.mkdir()
    for words in (["ca", "create"], ["cert", "create", "-client"]):
        assert run([*ROSTRA, "tls", *words], cwd=directory).status == 0
    trusts = f'-hcl=ca_file = "{directory}/consul-agent-ca.pem"'
    name = directory / "dc1-client-consul-0"
    return trusts, f'{trusts} cert_file = "{name}.pem" key_file = "{name}-key.pem"'


@pytest.mark.parametrize("key", ["verify_incoming_rpc = true", "tls { defaults { verify_incoming = true } }"])
def test_only_nodes_with_a_certificate_of_the_ca_enrol(processes, key):
    trusts, certified = files_of_a_ca(processes.directory / "ours")
    _, foreign = files_of_a_ca(processes.directory / "theirs")
    cluster = ProcessCluster(processes, ["s1", "s2"], ["good", "bare", "foreign"])
    cluster.start("s1", "s2", flags=[certified, f"-hcl={key}"])
    for name, flag in (("good", certified), ("bare", trusts), ("foreign", foreign)):
        cluster.start(name, flags=[flag])
    agents = cluster.agents

    eventually("the certified node joins", agents["good"].is_registered, 30)
    eventually("one is refused", lambda: "it presents no certificate" in agents["bare"].process.log, 30)
    eventually("the other too", lambda: "is from another CA" in agents["foreign"].process.log, 30)
    assert {one["Name"] for one in agents["s1"].api.get("/v1/agent/members").json()} == {"s1", "s2", "good"}


def test_enrolled_nodes_join_tokens_and_auto_encrypt_need_no_certificate(processes):
    _, certified = files_of_a_ca(processes.directory / "ca")
    cluster = ProcessCluster(processes, ["s1"], ["old", "invited", "automatic"])
    cluster.start("s1", "old")
    eventually("a node enrols", cluster.agents["old"].is_registered, 30)

    def restart_server(*flags):
        cluster.agents["s1"].process.stop()
        cluster.start("s1", flags=[certified, "-hcl=verify_incoming_rpc = true", *flags])
        eventually("the server is ready", cluster.agents["s1"].is_registered, 30)

    restart_server()
    eventually("the node reconnects", lambda: cluster.agents["old"].api.write_key("a", "1"), 30)
    token = cluster.agents["s1"].said("join-token", "create").split()[0]
    cluster.start("invited", flags=[f'-hcl=join_token = "{token}"'])
    eventually("a join token is enough", cluster.agents["invited"].is_registered, 30)

    restart_server("-hcl=auto_encrypt { allow_tls = true }")
    cluster.start("automatic")
    eventually("the secret is enough", cluster.agents["automatic"].is_registered, 30)


def test_datacenter_needs_a_certificate_to_link_by_the_secret(processes):
    _, certified = files_of_a_ca(processes.directory / "ca")
    secret = f"-encrypt={processes.rostra('keygen').out.strip()}"
    first = processes.server("s1", secret, certified, "-hcl=verify_incoming_rpc = true")
    bare = processes.server("s2", secret, "-datacenter=dc2")
    good = processes.server("s3", secret, "-datacenter=dc3", certified)
    address = f"{first.host}:{first.ports.server}"

    refused = bare.rostra("join", "-wan", address)
    assert refused.status == 1
    assert REFUSAL in refused.err
    good.said("join", "-wan", address)
    eventually("one is linked", lambda: sorted(first.api.get("/v1/catalog/datacenters").json()) == ["dc1", "dc3"], 30)


def test_server_without_a_ca_does_not_start(processes):
    secret = f"-encrypt={processes.rostra('keygen').out.strip()}"
    server = processes.server("s1", secret, "-hcl=verify_incoming_rpc = true", wait=False)
    assert server.process.wait(10) != 0
    assert "give ca_file or ca_path" in server.process.log
