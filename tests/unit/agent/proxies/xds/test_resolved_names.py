"""The agent resolves the host names in Envoy's clusters and listeners. Nothing is dialed here."""

from rostra.agent.proxies.xds import protos
from rostra.agent.proxies.xds.shapes import CLUSTERS, Compiled, Own
from rostra.agent.proxies.xds.upstreams import clusters
from rostra.agent.proxies.xds.upstreams.host_names import HostNames, have_changed, unresolved
from rostra.connect_proxy.snapshot import Address, Endpoint
from rostra.runtime.network import names
from tests.support.resolver import fake_resolver


def compile_for(host, targets=()):
    compiled = Compiled(Own("web", "a.consul", "dc1", True, {}, targets, ""))
    clusters.add_cluster(compiled, "db", ((Endpoint(host, 80),),), {})
    return compiled


def members(compiled):
    cluster = compiled.resources[CLUSTERS, "db"]
    protos.encode(CLUSTERS, cluster)
    return cluster["load_assignment"]["endpoints"][0]["lb_endpoints"]


def test_addresses_survive_a_restart_during_an_outage(tmp_path):
    (tmp_path / "saved").write_text('{"db.test": [1')
    for addresses in (["127.0.0.3", "127.0.0.2", "::1"], []):
        with fake_resolver({"db.test": addresses}):
            names.recent("db.test", 0, 60)
            compiled = compile_for("db.test")
            HostNames(tmp_path / "saved").resolve(compiled)
            assert [*map(clusters.host_of, members(compiled))] == ["127.0.0.2", "127.0.0.3"]
    assert "previous addresses" in compiled.notes[0]


def test_changed_address_is_noticed_and_checked(tmp_path):
    records = {"db.test": ["127.0.0.2"]}
    with fake_resolver(records):
        names.resolve("db.test", 60)
        host_names = HostNames(tmp_path / "saved")
        answers = host_names.resolve(compile_for("db.test"))
        assert not have_changed(answers)
        records["db.test"] = ["127.0.0.3"]
        names.resolve("db.test", 60)
        assert have_changed(answers)
        compiled = compile_for("db.test")
        compiled.own = compiled.own._replace(targets=("127.0.0.2",))
        host_names.resolve(compiled)
    assert not members(compiled)
    assert "check_targets" in compiled.notes[0]


def test_cluster_is_unresolved_during_the_first_lookup(tmp_path):
    compiled = compile_for("db.silent")
    with fake_resolver():
        HostNames(tmp_path / "saved").resolve(compiled)
    assert unresolved(compiled) == ["db"]


def test_check_targets_applies_to_each_address_of_localhost():
    (member,) = members(compile_for("localhost", ("127.0.0.0/8",)))
    assert clusters.host_of(member) == "127.0.0.1"
    assert "additional_addresses" not in member["endpoint"]


def listening_on(host):
    compiled = Compiled(Own("web", "a.consul", "dc1", True, {}, (), ""))
    compiled.listener("public_listener", Address(host, 21000), [])
    return compiled


def bound(compiled):
    return [body["address"]["socket_address"]["address"] for body in compiled.resources.values()]


def test_listener_binds_an_address_of_its_host_name_also_during_an_outage(tmp_path):
    for addresses in (["::1", "127.0.0.3", "127.0.0.2"], []):
        with fake_resolver({"web.test": addresses}):
            names.recent("web.test", 0, 60)
            compiled = listening_on("web.test")
            HostNames(tmp_path / "saved").resolve(compiled)
        assert bound(compiled) == ["127.0.0.2"]


def test_listener_is_left_out_until_its_host_name_resolves(tmp_path):
    records = {"web.test": []}
    with fake_resolver(records):
        names.recent("web.test", 0, 60)
        compiled = listening_on("web.test")
        answers = HostNames(tmp_path / "saved").resolve(compiled)
        assert bound(compiled) == []
        assert "port 21000 is closed, because its bind address web.test" in compiled.problems[0].text
        records["web.test"] = ["127.0.0.2"]
        names.resolve("web.test", 60)
        assert have_changed(answers)
