"""`validate` and `doctor` of this version say what will change on the hosts of a cluster of 0.7.0, before a restart."""

import json
from contextlib import closing

import pytest

from tests.support.acl.default_deny import MANAGEMENT
from tests.support.mesh.two_services import register
from tests.support.processes import EchoServer, ProcessCluster, eventually, free_port
from tests.support.releases import release

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

TOKENS = {"initial_management": MANAGEMENT, "agent": MANAGEMENT}
SETTINGS = {
    "s1": {"server": True, "acl": {"enabled": True, "default_policy": "deny", "tokens": TOKENS}},
    "bare": {"acl": {"tokens": {"agent": MANAGEMENT}}, "dns_config": {"allow_stale": False}},
    "same": {"acl": {"enabled": True, "default_policy": "deny", "tokens": TOKENS}, "disable_flap_damping": True},
}


def test_each_host_is_told_its_changes_until_it_has_restarted(processes):
    cluster = ProcessCluster(processes, ["s1"], ["bare", "same"])
    old = release("0.7.0", processes.directory)
    files = {name: processes.directory / f"{name}.json" for name in SETTINGS}
    for name, settings in SETTINGS.items():
        own = {"node_name": name, "data_dir": str(processes.directory / name), "bind_addr": cluster.hosts[name]}
        files[name].write_text(json.dumps(own | settings | {"encrypt": cluster.secret}))
        files[name].chmod(0o600)
        cluster.start(name, env=old, flags=[f"-config-file={files[name]}", "-enable-script-checks"])
    server, bare, same = cluster.agents.values()
    for agent in (bare, same):
        eventually(
            "it is a member", lambda a=agent: a.api.get(f"/v1/health/node/{a.name}?token={MANAGEMENT}").json(), 30
        )

    def put(agent, route, body):
        agent.api.done(f"/v1/{route}?token={MANAGEMENT}", body)

    def changes(name):
        done = processes.rostra("validate", str(files[name]))
        assert done.status == 0, done.err
        return [line.partition("after the upgrade: ")[2] for line in done.err.splitlines() if "after the up" in line]

    def says(name, *texts):
        found = "\n".join(changes(name))
        assert [text for text in texts if text not in found] == [], found
        assert "not examined" not in found
        return True

    put(server, "acl/policy", {"Name": "typo", "Rules": 'key_prefx "secret/" { policy = "deny" }'})
    server.api.request(
        "POST", f"/v1/query?token={MANAGEMENT}", {"Name": "q", "Token": MANAGEMENT, "Service": {"Service": "db"}}
    ).json()
    gateway = {"Kind": "terminating-gateway", "Name": "exit", "Services": [{"Name": "db", "SNI": "db.example"}]}
    put(server, "config", gateway | {"Meta": {"rostra-owner": "mesh"}})
    for name in ("shop", "spare"):
        put(server, "config", {"Kind": "service-defaults", "Name": name, "Protocol": "http"})
    put(server, "config", {"Kind": "service-resolver", "Name": "shop", "Failover": {"*": {"Service": "spare"}}})
    source = {"Name": "web", "Permissions": [{"Action": "deny", "HTTP": {"PathExact": "/secret"}}]}
    source["Permissions"].append({"Action": "allow", "HTTP": {"PathPrefix": "/"}})
    put(server, "config", {"Kind": "service-intentions", "Name": "shop", "Sources": [source]})
    keys = {"Remote": {"URI": "https://127.0.0.1:1/keys"}}
    put(server, "config", {"Kind": "jwt-provider", "Name": "sso", "Issuer": "sso", "JSONWebKeySet": keys})
    for name, filters in (("staff", {"JWT": {"Providers": [{"Name": "sso"}]}}), ("open", {})):
        rule = {"Matches": [{"Path": {"Match": "prefix", "Value": f"/{name}"}}], "Services": [{"Name": "shop"}]}
        route = {"Kind": "http-route", "Name": name, "Parents": [{"Name": "door"}]}
        put(server, "config", route | {"Rules": [rule | {"Filters": filters}]})
    says("s1", "no default timeout", "the failover of shop", "web => shop", "JWT rules of the http-route staff")
    assert "http-route open" not in str(changes("s1"))
    says("s1", "flap damping", "health guard", "policy typo", "query q", "CAFile", "owner 'mesh'")
    put(bare, "agent/check/register", {"Name": "job", "Args": ["true"], "Interval": "1h"})
    says("bare", "will ask for tokens too", "SERVFAIL", "script check job will be critical")
    assert changes("same") == []

    authorizer = {"HttpService": {"Target": {"URI": "127.0.0.1:1"}}}
    extension = {"Name": "builtin/ext-authz", "Required": True, "Arguments": {"Config": authorizer}}
    put(server, "config", {"Kind": "service-defaults", "Name": "api", "EnvoyExtensions": [extension]})
    put(same, "agent/service/register", {"Name": "edge", "Kind": "ingress-gateway", "Port": free_port(same.host)})
    with closing(EchoServer(same.host)) as api:
        register(same, api, token=MANAGEMENT)
        put(same, "agent/check/register", {"Name": "failing", "ServiceID": "api", "TTL": "1h"})
        texts = ("gateway edge will replace", "api-sidecar-proxy may refuse", "while a check of api fails")
        eventually("its proxies are named", lambda: says("same", *texts), 30)

    report = json.loads(processes.rostra("doctor", f"-config-file={files['bare']}", "-format=json").out)
    assert all(change in json.dumps(report) for change in changes("bare"))

    bare.process.stop()
    assert "the agent does not run" in changes("bare")[-1]
    processes.restart(bare)
    eventually("only the servers' default is left", lambda: len(changes("bare")) == 1, 30)
    says("bare", "will take the servers' default policy")

    server.process.stop()
    processes.restart(server)
    eventually("nothing is left", lambda: changes("bare") == changes("s1") == [], 30)
    notes = processes.rostra("doctor", f"-config-file={files['s1']}").out
    assert "the policy typo must be corrected" in notes
