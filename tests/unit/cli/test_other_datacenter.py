"""Commands with `-datacenter` act on that datacenter."""


def test_last_known_result_is_printed_with_its_age(agent, rostra_cli):
    agent.answers["GET", "/v1/kv/a"] = 200, [{"Key": "a", "Value": "Yg=="}]
    assert rostra_cli("kv", "get", "-stale", "-datacenter=dc2", "a").err == ""
    agent.headers = {"Age": "12", "X-Consul-KnownLeader": "false"}
    done = rostra_cli("kv", "get", "-stale", "-datacenter=dc2", "a")
    assert done.out == "b\n"
    assert done.err == "Warning: datacenter dc2 is as last known 12 s ago\n"
