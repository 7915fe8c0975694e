"""The same requests to our API and to a real Consul: same statuses, same bodies, but for ids, indexes and times.

Runs where ROSTRA_CONSUL_BIN names a consul binary (1.8.7). What differs on purpose stands in
docs/reference/differences.md or tests/e2e/compatibility/differences.toml, and is not asked here.
Texts are compared where clients match them: all but those of what cannot be decoded.
"""

import json
import random
from base64 import b64encode
from collections.abc import Callable
from typing import Any
from urllib.parse import quote

import pytest

from tests.support.consul.comparison import (
    CREATE,
    DEREGISTER,
    INTENTIONS,
    REGISTER,
    Both,
    both,
)
from tests.support.real_consul import needs_consul

__all__ = ["both"]  # fixtures

pytestmark = needs_consul

TXN = "/v1/txn"


def node(**fields: Any) -> dict[str, Any]:
    return {"Node": "n9", "Address": "10.9.0.1", **fields}


def services_and_checks(ask: Both) -> None:
    views = [
        "catalog/nodes",
        "catalog/services",
        "catalog/node/N9",
        "catalog/node-services/n9",
        "catalog/service/app",
        "catalog/connect/app",
        "health/node/n9",
        "health/checks/APP",
        "health/service/app",
        "health/service/app?passing",
        "health/connect/app",
        "health/state/any?node-meta=a:b",
        "health/state/passing?node-meta=a:b",
        "session/node/n9",
    ]

    def look() -> None:
        for view in views:
            ask("GET", "/v1/" + view)

    look()
    ask("PUT", REGISTER, node(NodeMeta={"a": "b"}))
    look()
    for service_id, port in (("App-1", 1), ("app-1", 2)):
        ask("PUT", REGISTER, node(NodeMeta={"a": "b"}, Service={"ID": service_id, "Service": "app", "Port": port}))
        look()
    for check_id, status in (("C1", "passing"), ("c1", "warning"), ("c1", "")):
        check = {"CheckID": check_id, "Name": "n", "Status": status, "ServiceID": "app-1"}
        ask("PUT", REGISTER, node(SkipNodeUpdate=True, Check=check))
        look()
    native = {"ID": "a2", "Service": "app", "Connect": {"Native": True}, "Tags": ["x"], "Meta": {"k": "v"}}
    ask("PUT", REGISTER, node(SkipNodeUpdate=True, Service=native, Check={"Name": "node", "Status": "passing"}))
    look()
    ask("PUT", DEREGISTER, {"Node": "N9", "CheckID": "C1"})
    ask("PUT", DEREGISTER, {"Node": "N9", "ServiceID": "APP-1"})
    look()
    ask("PUT", DEREGISTER, {"Node": "N9"})
    look()


def pages(ask: Both) -> None:
    """Compare the requests of Consul's web UI, and the gateway responses when there are no gateways."""

    def look() -> None:
        for view in ("nodes", "services", "node/N9", "node/m9", "node/nope", "node/", "services?ns=x", "nodes?wait=x"):
            ask("GET", f"/v1/internal/ui/{view}")
        for method in ("GET", "PUT"):
            for view in ("internal/ui/gateway-services-nodes", "catalog/gateway-services", "health/ingress"):
                for of in ("", "web", "web?ns=x", "web?dc=nope", "web?index=1&wait=10ms"):
                    ask(method, f"/v1/{view}/{of}")

    look()
    ask("PUT", REGISTER, node(NodeMeta={"a": "b"}, TaggedAddresses={"lan": "10.9.0.1"}))
    ask("PUT", REGISTER, {"Node": "m9", "Address": "10.9.0.2", "Check": {"CheckID": "n", "Status": "warning"}})
    proxy = {"DestinationServiceName": "web"}
    for where, service in (
        ("n9", {"ID": "w2", "Service": "web", "Tags": ["z", "b"], "Meta": {"external-source": "nomad"}}),
        ("m9", {"ID": "w1", "Service": "web", "Tags": ["c", "b"], "Meta": {"external-source": "k8s"}}),
        ("m9", {"ID": "w0", "Service": "web"}),
        ("m9", {"ID": "w3", "Service": "Web"}),
        ("m9", {"ID": "p1", "Service": "p", "Kind": "connect-proxy", "Port": 4, "Proxy": proxy}),
        ("m9", {"ID": "p2", "Service": "p", "Kind": "connect-proxy", "Port": 4, "Proxy": proxy}),
        ("m9", {"ID": "nat", "Service": "nat", "Connect": {"Native": True}}),
    ):
        check = {"CheckID": f"of-{service['ID']}", "Status": "passing", "ServiceID": service["ID"]}
        ask("PUT", REGISTER, {"Node": where, "SkipNodeUpdate": True, "Service": service, "Check": check})
        look()


def refused_registrations(ask: Both) -> None:
    for fields in (
        {"Foo": 1},
        {"Namespace": "t"},
        {"Service": {"Service": "s", "Name": "s"}},
        {"Service": {"Service": "s", "enable_tag_override": True}},
        {"Service": {"Service": "s", "Weights": {"Foo": 1}}},
        {"Service": {"Service": "s", "Connect": {"Foo": 1}}},
        {"Service": {"Service": "s", "Proxy": {"Foo": 1}}},
        {"Service": {"Service": "s", "Proxy": {"Upstreams": [{"IngressHosts": ["a"]}]}}},
        {"Service": {"Service": "s", "Proxy": {"mesh_gateway": {"mode": "local"}}}},
        {"Service": {"Service": "s", "Proxy": {"Upstreams": 5}}},
        {"Service": {"Service": "s", "Proxy": {"Upstreams": [5]}}},
        {"Service": {"Service": "s", "Proxy": {"Upstreams": [{"LocalBindPort": "x"}]}}},
        {"Service": {"Service": "s", "Proxy": {"Config": 5}}},
        {"Service": {"Service": "s", "Proxy": {"Expose": {"Paths": "x"}}}},
        {"Service": {"Service": "s", "Proxy": {"local_service_port": 9, "destination_service_name": "x"}}},
        {"Service": {"Service": "s", "Proxy": {"LocalServicePort": None, "Expose": {"Checks": True}}}},
        {"Service": {"Service": "s", "Proxy": [{"DestinationServiceName": "x"}]}},
        {"Service": {"Service": "s", "Proxy": {"LocalServicePort": 80.0}}},
        {"Service": {"Service": "s", "Proxy": {"Upstreams": {"DestinationName": "b"}}}},
        {"Service": {"Service": "s", "Proxy": {"UPSTREAMS": [{"localbindport": 9, "meshgateway": {"MODE": "local"}}]}}},
        {"Service": {"Service": "s", "TaggedAddresses": {"lan": {"Port": 80.0}}}},
        {"Service": {"Service": "s", "TaggedAddresses": {"lan": {"address": "1.1.1.1"}, "wan": None}}},
        {"Service": {"Service": "s", "Weights": {}}},
        {"Service": {"Service": "s", "Weights": {"Warning": 3}}},
        {"Service": {"Service": "s", "Weights": {"Passing": 3}}},
        {"Service": {"ID": "s"}},
        {"Check": {"Name": "c", "HTTP": "x"}},
        {"Check": {"Name": "c", "Definition": {"Foo": 1}}},
        {
            "Check": {
                "Name": "c",
                "Definition": {"http": "http://x", "interval": "90s", "TCP": ""},
            }
        },
        {"Check": {"Name": "c", "Definition": {"HTTP": "http://x", "Header": {"a": ["b"]}, "ScriptArgs": ["a"]}}},
        {"Check": {"Name": "c", "Definition": {"TTL": "10s", "GRPC": "x", "GRPCUseTLS": True, "AliasNode": "n"}}},
        {"Check": {"Name": "c", "Definition": {"Interval": "x"}}},
        {"Check": {"Name": "c", "Definition": {"HTTP": 5}}},
        {"Check": {"Name": "c", "Node": "N9"}},
        {"Checks": [{"CheckID": "a", "Node": "n9"}, {"CheckID": "b", "Node": "other"}]},
        {"Address": ""},
        {"Node": ""},
        {"Node": 5},
    ):
        ask("PUT", REGISTER, node(**fields))
        ask("GET", "/v1/health/node/n9")
        ask("GET", "/v1/catalog/service/s")
    for body in ({"Node": "n9", "Name": "s"}, {"Node": "n9", "Namespace": "t"}, {"Node": ""}, {}, "", "{"):
        ask("PUT", DEREGISTER, body)
    ask("GET", "/v1/catalog/node/n9")


def namespaces(ask: Both) -> None:
    for method, path, body in (
        ("GET", "kv/a", None),
        ("PUT", "kv/a", "x"),
        ("DELETE", "kv/a", None),
        ("GET", "health/service/web", None),
        ("GET", "health/state/any", None),
        ("GET", "catalog/service/web", None),
        ("GET", "catalog/nodes", None),
        ("GET", "session/list", None),
        ("PUT", "session/destroy/adf4238a-882b-9ddc-4a9d-5b6758e4159e", None),
        ("PUT", "catalog/register", node()),
        ("PUT", "catalog/deregister", node()),
        ("GET", "connect/intentions", None),
        ("GET", "connect/intentions/check?source=a&destination=b", None),
    ):
        and_ns = "&ns=" if "?" in path else "?ns="
        for wanted in ("team1", "default", ""):
            ask(method, f"/v1/{path}{and_ns}{wanted}", body)
            ask(method, f"/v1/{path}", body, **{"X-Consul-Namespace": wanted})


def sessions(ask: Both) -> None:
    def made(**fields: Any) -> None:
        ask("PUT", CREATE, {"Node": "n9", **fields}, keep="S")
        ask("GET", "/v1/session/node/n9")
        ask("GET", "/v1/session/info/$S")
        ask("PUT", "/v1/session/destroy/$S")

    checks = [{"CheckID": c, "Name": c, "Status": "passing"} for c in ("serfHealth", "c1", "c2")]
    for registered in (checks[1:], checks):
        ask("PUT", REGISTER, node(Checks=registered))
        for given in (None, [], ["c1"], ["C1"], ["serfHealth"], ["serfHealth", "c1"], ["nope"]):
            for node_checks in ("absent", None, [], ["c2"], ["serfHealth"]):
                lists = {} if node_checks == "absent" else {"NodeChecks": node_checks}
                made(Checks=given, **lists)
                made(**lists)
    for ttl in ("15s", "1h", "10000ms", "0", "0s", "24h", "1m0.5s", "90s", "", "5s", "-5s", "25h", "x", 15):
        made(TTL=ttl)
    for delay in ("15s", "1ms", "1us", 0, 5, 999, 1000, "70s", 1.5, None, "x", ""):
        made(LockDelay=delay)
    for fields in (
        {"Behavior": "delete"},
        {"Behavior": "x"},
        {"Node": ""},
        {"Node": "no"},
        {"Foo": 1},
        {"lock_delay": 1},
    ):
        made(**fields)
    made(ServiceChecks=[{"ID": "c1"}])
    made(ServiceChecks=[{"ID": "nope"}])


def events(ask: Both) -> None:
    for target in (
        "",
        "a",
        "a%2Fb",
        "a/c?node=.",
        "d?service=nope",
        "d?service=nope&tag=x",
        "d?node=nope",
        "d?dc=nope",
    ):
        for body in (None, "\x00ü", "x" * 350, "x" * 513):
            ask.compares_texts = len(body or "") < 513  # of which theirs says in which segment
            ask("PUT", f"/v1/event/fire/{target}", body)
        ask("GET", f"/v1/event/fire/{target}")
    ask("PUT", "/v1/event/fire/e?tag=x")
    ask("PUT", "/v1/event/fire/last", "x")
    ask("GET", "/v1/event/list?name=last&index=1&wait=10s")  # theirs comes by gossip
    for query in ("", "name=a", "name=a/b", "name=nope", "dc=nope", "ns=x", "index=x"):
        ask("GET", f"/v1/event/list?{query}")
    ask.compares_texts = False
    for query in ("node=((", "service=((", "service=a&tag=(("):
        ask("PUT", f"/v1/event/fire/a?{query}")


def ends_of_sessions(ask: Both) -> None:
    passing = [{"CheckID": c, "Name": c, "Status": "passing"} for c in ("serfHealth", "c1", "c2")]
    lists: dict[str, Any]
    for lists in ({"Checks": ["c1"]}, {"NodeChecks": ["C1"]}, {"ServiceChecks": [{"ID": "c2"}]}, {"NodeChecks": []}):
        for ends in ("serfHealth", "c1", "c2", "C1"):
            ask("PUT", REGISTER, node(Checks=passing))
            ask("PUT", CREATE, {"Node": "n9", "TTL": "1h", **lists}, keep="S")
            ask("PUT", REGISTER, node(Check={"CheckID": ends, "Name": ends, "Status": "critical"}))
            ask("GET", "/v1/session/info/$S")
            ask("PUT", "/v1/session/destroy/$S")


def intentions(ask: Both) -> None:
    def body(**fields: Any) -> dict[str, Any]:
        return {"SourceName": "u1", "DestinationName": "ud", "Action": "deny", **fields}

    ask("POST", INTENTIONS, body(), keep="X")
    ask("POST", INTENTIONS, body(SourceName="u2", Action="allow"), keep="Y")
    for change in (
        {"SourceName": "u2"},
        {"SourceName": "U2"},
        {"DestinationName": "UD"},
        {"SourceName": "U1", "Description": "d"},
        {"SourceName": ""},
        {"SourceName": "u3", "DestinationName": "ud3", "ID": "adf4238a-882b-9ddc-4a9d-5b6758e4159e"},
        {"Action": "DENY"},
        {"Foo": 1},
    ):
        ask("PUT", f"{INTENTIONS}/$X", body(**change))
        ask("GET", INTENTIONS)
    for fields in (
        {"ID": "adf4238a-882b-9ddc-4a9d-5b6758e4159e"},
        {"Action": "ALLOW"},
        {"Action": ""},
        {"SourceName": "", "DestinationName": "", "Action": "x"},
        {"SourceName": "a*"},
        {"SourceType": "bogus"},
        {"SourceType": "", "SourceName": "t1"},
        {"SourceName": "t2", "Description": 512 * "x"},
        {"SourceName": "t3", "Description": 257 * "é"},
        {"SourceName": "t4", "Meta": {f"k{i}": "v" for i in range(64)}},
        {"SourceName": "t5", "Meta": {f"k{i}": "v" for i in range(65)}},
        {"SourceName": "t6", "Meta": {129 * "k": "v"}},
        {"SourceName": "t7", "Meta": {"k": 513 * "v"}},
        {"SourceName": "t8", "Meta": {"k": 5}},
        {"SourceName": "t9", "Precedence": 3},
        {"SourceName": "*"},
        {"DestinationName": "*"},
        {"SourceName": "*", "DestinationName": "*"},
        {"SourceName": "T9"},
        {"SourceName": "t9", "Foo": 1},
    ):
        ask("POST", INTENTIONS, body(**fields))
    for text in ("", "null", "[]", "{"):
        ask("POST", INTENTIONS, text)
    ask("GET", INTENTIONS)
    for query in (
        "match",
        "match?by=x",
        "match?by=destination&name=ud&name=UD&name=ud&name=zz",
        "match?by=source&name=T9",
        "match?by=destination&name=default/ud",
        "match?by=destination&name=a/b/c",
        "check?source=a",
        "check?source=t9&destination=UD",
        "check?source=T9&destination=UD",
        "check?source=a/b/c&destination=ud",
        "check?source=a&destination=b&source-type=x",
    ):
        ask("GET", f"{INTENTIONS}/{query}")
    for method in ("DELETE", "DELETE", "GET"):
        ask(method, f"{INTENTIONS}/$Y")


def random_keys(ask: Both, seed: int) -> None:
    """Writes of which each says by its answer whether it was done; locks are of two sessions and of none."""
    rng = random.Random(seed)
    ask("PUT", REGISTER, node())
    for name in ("S", "T"):
        ask("PUT", CREATE, {"Node": "n9", "NodeChecks": [], "LockDelay": 0}, keep=name)
    for _ in range(400):
        key = rng.choice(("a", "a/b", "a/c", "m", "x%20y"))
        method = rng.choice(("PUT", "PUT", "DELETE", "GET"))
        session = rng.choice(("$S", "$T", "", "x", "adf4238a-882b-9ddc-4a9d-5b6758e4159e"))
        values = {
            "cas": rng.choice(("0", "", "x", "-1", "18446744073709551616", "00")),
            "flags": rng.choice(("0", "1", "", "x", "-1", "18446744073709551615")),
            "acquire": session,
            "release": session,
            "separator": "/",
        }
        sets: dict[str, list[str]] = {
            "PUT": ["", "", "cas", "acquire", "release", "flags", "flags cas", "flags acquire", "cas acquire"],
            "DELETE": ["", "cas", "cas", "recurse", "recurse cas"],
            "GET": ["raw", "keys", "keys separator"],
        }
        chosen = rng.choice(sets[method]).split()
        query = "&".join(f"{name}={values[name]}" if name in values else name for name in chosen)
        ask(method, f"/v1/kv/{key}?{query}", rng.choice((b"v", b"w", b"")) if method == "PUT" else None)


def operation(what: str, verb: str, name: str = "", **fields: Any) -> dict[str, Any]:
    """`name`: of a key; of a node; "node/id" of a service or check."""
    node_name, _, thing = name.partition("/")
    if what == "KV":
        return {"KV": {"Verb": verb, "Key": name, **fields}}
    if what == "Node":
        return {"Node": {"Verb": verb, "Node": {"Node": name, **fields}}}
    if what == "Service":
        named = {"ID": thing, "Service": thing, **fields}
        return {"Service": {"Verb": verb, "Node": node_name, "Service": named}}
    return {"Check": {"Verb": verb, "Check": {"Node": node_name, "CheckID": thing, **fields}}}


def transactions(ask: Both) -> None:
    def do(*operations: Any) -> None:
        ask("PUT", TXN, list(operations))

    value = b64encode(b"v").decode()
    ask("PUT", REGISTER, node(Service={"Service": "app", "Port": 1}, Check={"Name": "c1", "Status": "passing"}))
    for name in ("S", "T"):
        ask("PUT", CREATE, {"Node": "n9", "NodeChecks": [], "LockDelay": 0}, keep=name)
    for name in ("absent", "a"):
        for verb in ("get", "get-tree", "check-index", "check-session", "check-not-exists", "cas", "delete-cas"):
            do(operation("KV", verb, name))
            do(operation("KV", verb, name, Index=1, Session="x", Value=value, Flags=3))
        do(operation("KV", "set", "a", Value=value, Flags=3))
    for session in ("$S", "$T", "", "x", "adf4238a-882b-9ddc-4a9d-5b6758e4159e", "$S"):
        for verb in ("lock", "check-session", "lock", "unlock", "unlock"):
            ask("PUT", TXN, f'[{{"KV": {{"Verb": "{verb}", "Key": "a", "Session": "{session}"}}}}]')
    for what, name in (("Node", "n9"), ("Node", "N8"), ("Service", "n9/app"), ("Service", "n9/b"), ("Check", "n9/c1")):
        for verb in ("get", "cas", "delete-cas", "set", "get", "cas", "delete-cas", "delete", "delete", "get", "x", ""):
            address = {"Address": "10.9.0.1"} if what == "Node" else {}
            do(operation(what, verb, name, **address))
            do(operation(what, verb, name.replace("n9/", "no/"), ModifyIndex=1, **address))
        ask("PUT", REGISTER, node())
    for named in ({"ID": "b"}, {"Service": "b"}, {"ID": "b", "Service": "c"}):
        ask("PUT", TXN, [operation("Service", "set", "n9/b"), operation("Service", "set", "n9/c")])
        for verb in ("get", "cas", "delete-cas", "delete"):
            do({"Service": {"Verb": verb, "Node": "n9", "Service": {**named, "ModifyIndex": 1}}})
            do({"Check": {"Verb": verb, "Check": {"Node": "n9", "Name": "c", "ModifyIndex": 1}}})
        ask("GET", "/v1/catalog/node/n9")
    for body in (
        *(
            "",
            "null",
            "{}",
            "[",
            "5",
            "[5]",
            "[[]]",
            "[{}]",
            '[{"KV": null}]',
            '[{"KV": 5}]',
            '[{"Session": {"Verb": "delete"}}]',
        ),
        [operation("KV", "get", "a")] * 64,
        [{}, operation("KV", "get", "no"), {}, operation("Node", "get", "no")],
        [operation("KV", "set", "q"), operation("KV", "get", "no"), operation("KV", "check-not-exists", "a")],
        [operation("KV", "get", "q")],
        *([operation("KV", verb)] for verb in ("get", "set", "delete", "delete-tree", "GET", "")),
        *(
            [operation("KV", "set", "f", **{name: given})]
            for name in ("Flags", "Index")
            for given in ("1", -1, 1.5, None)
        ),
        *([operation("KV", "set", "f", Value=given)] for given in ("?", "YQ", "YQ==\n", 5, None)),
        [operation("KV", "get", "a", Foo=1)],
        [operation("Service", "set", "n9/a", Address="0.0.0.0")],
    ):
        ask.compares_texts = not isinstance(body, str)
        ask("PUT", TXN, body)
    for query in ("stale", "consistent", "stale&consistent", "dc=no"):
        ask("PUT", f"{TXN}?{query}", [operation("KV", "get", "a")])
    for method in ("GET", "POST", "DELETE"):
        ask(method, TXN, [])


def random_transactions(ask: Both, seed: int) -> None:
    """Up to four operations that have to do with each other, and what is there after them."""
    rng = random.Random(seed)
    for name in ("n9", "m9"):
        ask("PUT", REGISTER, node(Node=name))
        ask("PUT", CREATE, {"Node": name, "NodeChecks": [], "LockDelay": 0}, keep=name)
    keys = "set cas lock unlock get get-tree check-index check-session check-not-exists delete delete-cas delete-tree"
    catalog = "set set cas get delete delete-cas"
    for _ in range(250):
        body = []
        for _ in range(rng.randint(1, 4)):
            what = rng.choice(("KV", "KV", "KV", "Node", "Service", "Check"))
            verb = rng.choice((keys if what == "KV" else catalog).split())
            if what == "KV":
                fields = {"Session": rng.choice(("$n9", "$m9")), "Index": rng.choice((0, 0, 1))}
                value = b64encode(rng.choice((b"v", b"w"))).decode()
                body.append(operation(what, verb, rng.choice(("a", "a/b", "b")), Value=value, **fields))
            else:
                thing = "" if what == "Node" else rng.choice(("/x", "/y"))
                verb = "set" if (what, verb) == ("Check", "cas") else verb  # without its node, theirs passes over it
                if what == "Node":
                    fields = {"Address": "10.9.0.1"}
                elif what == "Check":
                    fields = {"Status": "passing"}
                else:
                    fields = {}
                body.append(operation(what, verb, rng.choice(("n9", "m9")) + thing, **fields))
        ask("PUT", TXN, json.dumps(body))
        for view in ("kv/?recurse", "catalog/node/n9", "catalog/node/m9", "health/node/n9", "session/node/m9"):
            ask("GET", f"/v1/{view}")


def random_registrations(ask: Both, seed: int) -> None:
    """Names in random case, ids that move between names, checks and services that come and go, sessions that end."""
    rng = random.Random(seed)
    ask.compares_texts = False
    ids = ["adf4238a-882b-9ddc-4a9d-5b6758e4159e", "bdf4238a-882b-9ddc-4a9d-5b6758e4159e"]

    def case(text: str) -> str:
        return rng.choice((text, text.upper(), text.capitalize()))

    for _ in range(150):
        body: dict[str, Any] = {"Node": rng.choice(("n9", "m9")), "Address": rng.choice(("10.9.0.1", "10.9.0.2"))}
        what = rng.random()
        if what < 0.2:
            gone: dict[str, str] = rng.choice(({}, {"ServiceID": case("web-1")}, {"CheckID": case("c1")}))
            ask("PUT", DEREGISTER, {"Node": case(body["Node"]), **gone})
        elif what < 0.3:
            lists: dict[str, Any] = rng.choice(
                ({}, {"Checks": [case("c1")]}, {"NodeChecks": [case("c1")]}, {"NodeChecks": []})
            )
            ask("PUT", CREATE, {"Node": case(body["Node"]), **lists})
        else:
            body["ID"] = rng.choice(ids)
            if rng.random() < 0.5:
                name = rng.choice(("web", "Db"))
                body["Service"] = {"ID": case(name + "-1"), "Service": name, "Port": rng.choice((0, 80))}
            if rng.random() < 0.7:
                check = {"CheckID": rng.choice((case("c1"), "serfHealth")), "Name": "c"}
                check["Status"] = rng.choice(("passing", "passing", "warning", "critical", ""))
                body["Check"] = {**check, "ServiceID": rng.choice(("", case("web-1")))}
            ask("PUT", REGISTER, body)
        for name in ("n9", "m9"):
            for view in ("catalog/node", "catalog/node-services", "health/node", "session/node"):
                ask("GET", f"/v1/{view}/{case(name)}")
        for view in ("health/service/web?passing", "health/checks/db", "health/service/db", "catalog/services"):
            ask("GET", f"/v1/{view}")


def filters(ask: Both) -> None:
    ask.compares_texts = False
    web: dict[str, Any] = {"ID": "web-1", "Port": 80, "Tags": ["a", "b"], "Meta": {"v": "1", "e": ""}}
    other = {"ID": "web-2", "Port": 81, "TaggedAddresses": {"lan": {"Address": "a", "Port": 8}}}
    for name, service, status in (("n1", web, "passing"), ("n2", other, "warning")):
        check = {"CheckID": "c", "Name": "c", "Status": status, "ServiceID": service["ID"]}
        body = {"Node": name, "Address": "a", "NodeMeta": {"r": name}, "Check": check}
        ask("PUT", REGISTER, {**body, "Service": {"Service": "web", **service}})
    asked = {
        "health/service/web": "Service.",
        "catalog/service/web": "Service",
        "catalog/node-services/n1": "",
        "catalog/nodes": "",
        "health/state/any": "",
        "health/checks/web": "",
    }
    for path, prefix in asked.items():
        for expression in _FILTERS:
            ask("GET", f"/v1/{path}?filter={quote(expression.replace('$', prefix))}")


def refused_snapshots(ask: Both) -> None:
    for method, path in (
        ("GET", "?dc=no"),
        ("PUT", "?dc=no"),
        ("PUT", "?stale"),
        ("POST", ""),
        ("DELETE", ""),
        ("OPTIONS", ""),
    ):
        ask(method, f"/v1/snapshot{path}", None if method == "GET" else b"x")


_FILTERS = """
    $Port == 80; $Port != 80; $Port == "0x50"; ServicePort == 81; $Tags contains a; a not in $Tags; $Tags is empty
    $Meta.v == 1; $Meta.v != 1; $Meta.e == ""; e in $Meta; $Meta is empty; NodeMeta.r matches "[12]"; Node == n1
    Node != n1; Meta.r == n2; Meta.q != n2; Status == passing; Status != passing; Checks.Status == passing
    Checks.Status != passing; not Checks.Status == warning; Checks is empty; $TaggedAddresses.lan.Port == 8
    $TaggedAddresses.lan.Port != 8; $EnableTagOverride == false; $EnableTagOverride == 2; $Weights.Passing == 1
    $Kind == ""; $Proxy.Upstreams is empty; $Proxy.Upstreams.DestinationName != x; ServiceTags contains b
    Name contains c or Name == ""; $Port == 80 and $ID == web-1; $Port == 80 and $ID == "web-1"; Node.Meta.r == n1
    (Node.Node == n1 or $Port == 81) and not $Port == 81; CreateIndex == 1; $ ==; ; $Port = 1; $Port is empty
    CheckID == c; Node matches `(`
""".replace("\n", ";").split(";")


@pytest.mark.parametrize(
    "story",
    [
        services_and_checks,
        pages,
        refused_registrations,
        namespaces,
        sessions,
        ends_of_sessions,
        intentions,
        events,
        filters,
        refused_snapshots,
        transactions,
    ],
    ids=lambda story: story.__name__,
)
async def test_responses_match_consul(both: Any, story: Callable[[Both], None]) -> None:
    await both(story)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize(
    "story", [random_keys, random_registrations, random_transactions], ids=lambda story: story.__name__
)
async def test_random_writes_have_the_same_effect_as_in_consul(both: Any, story: Any, seed: int) -> None:
    await both(story, seed)
