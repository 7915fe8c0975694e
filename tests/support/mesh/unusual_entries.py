"""Generate sets of valid config entries with unusual text and numbers, from the tables of their fields."""

import base64
import json
from collections.abc import Iterator
from copy import deepcopy
from random import Random
from typing import Any

from rostra.agent.entries.validation import errors_of_new_write, read_entry
from rostra.mesh import entries, fields, proxy_config
from rostra.mesh.entries import KINDS, key_of
from rostra.mesh.fields import Json
from rostra.mesh.graph import contradictions
from rostra.mesh.kinds import extensions
from rostra.mesh.kinds.parts import can_be_service, is_name
from tests.support.mesh.jwt import KEY, key_set, local_keys, requiring
from tests.support.mesh.static_envoy import CA, LEAF, Entries
from tests.support.mesh_entries import by_key, entry

_PIECES = (
    *("отчёты", "€", "bücher", "報告", "😀", "ß", "İ", "ǅ", "\u0301", "\ufeff", "\u2028", "\x85", "\U0010ffff"),
    *("%E2%82%AC", "%e2%82", "%FF", "%00", "%2F", "%", "%%", "%REQ(a)%", "%HOSTNAME%", "%START_TIME%", "%A"),
    *"\0\t\n\r\x7f !\"#$&'()*+,-./:;<=>?@[\\]^_`{|}~",
    *("a", "A", "api", "API", "db", "0", "..", "//", "\\1", "\\E", "*.", ":80", ":080", ":99999", "xn--"),
)
_WORDS = (
    *("host", "Host", ":path", ":authority", ":method", ":x", "cookie", "content-length", "x-envoy-a", "a-bin", "te"),
    *("a.example", "A.Example.", "*.example", "*.Example:8080", "a.example:8080", "*", "10.0.0.1", "::1", "0::1", "1:"),
    *("пример.рф", "localhost", "127.0.0.1:1", "999.1.1.1:1", "[::1]:1", "[:]:1", ":1", "10.0.0.0/8", "10.0.0.1/8"),
    *("https://a.example/ключи", "http://[::1]:1/", "https://пример.рф/", "http://a:b@c/#d", "http://a_b", "http://%"),
    *("0001-01-01T00:00:00Z", "1960-01-01T00:00:00Z", "9999-12-31T23:59:59Z", "v1", "idp", "sso", "30s", "a=b", "a.b="),
    *("%REQ(:A?B):1%", "%RESP(A?:B)%", "%TRAILER(:A)%", '{"a": "%GRPC_STATUS%"}', "fe80::1%1", "fe80::1%1/64"),
)
_EXPRESSIONS = (
    *(r"\x{43e}", r"[\x{4e00}-\x{9fa5}]+", r"\xff", r"\777", r"[\xe0-я]", "[а-яё]", "я+", r"\Qя$", r"\Q", r"\C", r"\z"),
    *(r"\p{Han}", r"\pL", "(?i)", "(?P<имя>a)", "(?P<a>)", "[[:^alpha:]$]", "[]$]", "$*", "^", "|", ".*", "(?:я){999}"),
    "(" * 1000 + ")" * 1000,
)
_DURATIONS_NS = (1, 999_999, 10**6, 10**9, 299 * 10**9, 301 * 10**9, 2**32 * 10**6, 2**63 - 1, -1, -(2**63) + 1)
_JWK = key_set(KEY)["keys"][0]
_RSA = {"kty": "RSA", "n": base64.urlsafe_b64encode(b"\xc1" * 256).decode().rstrip("="), "e": "AQAB"}
_KEYS = (_JWK, _RSA, {"kty": "oct", "k": "c2VjcmV0"}, {"kty": "OKP", "crv": "Ed25519", "x": "A" * 43})
_KEY_VALUES = ("", "A", "AA", "AQ", "Aw", "AQAB=", "AAEAAQ", "a+b/", "я", 1, None, "A" * 43, "_" * 4000, _JWK["y"])
_KEY_NAMES = ("RS256", "PS256", "ES256", "ES384", "HS256", "EdDSA", "RSA-OAEP", "P-384", "X25519", "EC", "RSA", 1)
_PEMS = (CA.cert_pem, LEAF.cert_pem + CA.cert_pem, LEAF.key_pem, CA.cert_pem[:200], LEAF.cert_pem + CA.cert_pem[:200])
#: A block may have only one of these fields.
_ALTERNATIVES = {"PathExact", "PathPrefix", "PathRegex", "Present", "Exact", "Prefix", "Suffix", "Contains", "Regex"}
_ALTERNATIVES |= {"Value", "Word", "InlineString", "InlineBytes", "SafeRegex"}
#: Raw Envoy configuration, files and variables on a host, and what reaches no proxy.
_NOT_GENERATED = {"EnvoyListenerJSON", "EnvoyClusterJSON", "Filename", "CAFile", "CertFile", "KeyFile"}
_NOT_GENERATED |= {"EnvironmentVariable", "Kind", "Namespace", "Partition", "SamenessGroup", "Meta"}
#: How often entries of these kinds are changed, relative to the others.
_WEIGHTS = {"service-intentions": 6, "service-router": 6, "http-route": 6, "jwt-provider": 3, "ingress-gateway": 3}


def unusual_entries(seed: int, changes: int) -> Iterator[tuple[str, Entries]]:
    """Yield valid sets of entries, each with a description of the one field in which it differs from the previous."""
    chance = Random(seed)
    found = _usual(*(_name(chance, last) for last in "12345"))
    assert not (errors := _contradictions(found)), errors  # or nearly every change would be discarded
    yield "the choice of names", found
    while changes:
        key = chance.choice([key for key in found for _ in range(_WEIGHTS.get(key[0], 1))])
        given = json.loads(json.dumps(found[key]))
        change = _change(chance, KINDS[key[0]].table, given)
        changed, errors = read_entry(given)
        if errors or key_of(changed) != key or changed == found[key] or errors_of_new_write(changed):
            continue
        after = found | {key: changed}
        if not _contradictions(after):
            found = after
            changes -= 1
            yield f"{entries.title(changed)}: {change}", found


def _contradictions(found: Entries) -> list[str]:
    return list(contradictions([(None, one) for one in found.values()], found.get, lambda _: (), "dc1"))


def _name(chance: Random, last: str) -> str:
    while True:
        name = _text(chance, "", 252) + last
        if is_name(name) and can_be_service(name) and "*" not in name and not name.startswith("peer:"):
            return name


def _usual(api: str, web: str, billing: str, idp: str, shop: str) -> Entries:
    """Return an entry of every kind, with these names of services, a jwt-provider and a certificate."""
    match = {"PathPrefix": "/a", "Header": {"Name": "a", "Exact": "a"}}
    routed = {"HTTP": match | {"QueryParam": {"Name": "a", "Exact": "a"}}}
    by_regex = {"PathRegex": "/b", "Header": {"Name": "host", "Regex": "a"}}
    token = {"Providers": {"Name": idp, "VerifyClaims": {"Path": ["a"], "Value": "a"}}}
    permissions = [
        {"Action": action, "HTTP": http, "JWT": jwt}
        for action, jwt in (("deny", None), ("allow", None), ("allow", token))
        for http in (match, by_regex)
    ]
    sources = [{"Name": web, "Permissions": permissions}, {"Name": billing, "Action": "deny"}]
    sources.append({"Name": "*", "Action": "allow"})
    headers = {"RequestHeaders": {"Add": {"a": "a"}}, "ResponseHeaders": {"Remove": ["a"]}}
    tries = {"RequestTimeout": 2**63 - 1, "PerTryTimeout": "1s"}
    routes = [{"Match": routed, "Destination": {"PrefixRewrite": "/"} | headers | tries}, {"Match": {"HTTP": by_regex}}]
    filtered = requiring(idp, "sso") | {"URLRewrite": {"Path": "/b"}, "Headers": headers["RequestHeaders"]}
    networks = {"ClientNetworks": {"Allow": ["10.0.0.0/8", "::/0"], "Deny": ["10.0.0.1"]}}
    filtered |= networks | {"CORS": {"AllowOrigins": ["https://*.a.example"], "AllowHeaders": ["a"]}}
    test = {"Match": "exact", "Name": "a", "Value": "a"}
    rules = [
        {"Matches": {"Path": {"Match": way, "Value": "/a"}, "Headers": test, "Query": test}, "Filters": filters}
        for way in ("prefix", "regex")
        for filters in ({}, filtered)
    ]
    discovered = {"SDS": {"ClusterName": "a", "CertResource": "a"}}
    listeners = [
        {"Name": "d", "Port": 8445, "Protocol": "http", "TLS": discovered},
        {"Name": "a", "Port": 8080, "Protocol": "http"},
        {"Name": "b", "Port": 8443, "Protocol": "http", "TLS": {"Certificates": {"Name": shop}}},
        {"Name": "c", "Port": 8444, "Protocol": "tcp"},
    ]
    served = [{"Name": api, "Hosts": ["a.example"], "TLS": discovered}, {"Name": web} | headers]
    checks = [
        {"Name": extensions.EXT_AUTHZ, "Arguments": {"Config": {way: {"Target": {"URI": "localhost:1"}}}}}
        for way in ("HttpService", "GrpcService")
    ]
    rate = {"RequestsPerSecond": 1, "Routes": [match | {"RequestsPerSecond": 1}, by_regex | {"RequestsPerSecond": 1}]}
    cookie = {"Field": "cookie", "FieldValue": "a", "CookieConfig": {"TTL": 1}}
    balancer = {"Policy": "ring_hash", "HashPolicies": [cookie], "RingHashConfig": {"MinimumRingSize": 2}}
    limits = {"Limits": {"MaxConnections": 1}, "PassiveHealthCheck": {"MaxFailures": 1}}
    of_api = {"EnvoyExtensions": checks, "UpstreamConfig": {"Defaults": limits, "Overrides": limits | {"Name": "db"}}}
    trust = {"TLSCertificates": {"TrustedCA": {"InlineString": CA.cert_pem}}}
    fault = {"Match": routed, "Abort": 500}
    edge = {"Parents": {"Name": "edge"}}
    return by_key(
        entry("proxy-defaults", "global", Config={"protocol": "http"}),
        entry("mesh", "mesh"),
        entry("exported-services", "default"),
        entry("service-defaults", api, **of_api, Expose={"Paths": {"ListenerPort": 8, "Path": "/"}}),
        entry("service-defaults", "db", Protocol="tcp"),
        entry("service-defaults", "other", Protocol="tcp"),
        entry("service-defaults", billing, Destination={"Addresses": ["a.example", "10.0.0.1"], "Port": 443}),
        entry("service-resolver", api, Subsets={"v1": {}}, LoadBalancer=balancer),
        entry("service-resolver", "db", Failover={"*": {"Service": "other"}}, LoadBalancer={"Policy": "least_request"}),
        entry("service-splitter", api, Splits=[{"Weight": 0.01}, {"Weight": 99.99, "ServiceSubset": "v1"}]),
        entry("service-router", api, Routes=routes),
        entry("service-intentions", api, Sources=sources),
        entry("jwt-provider", idp, JSONWebKeySet=local_keys(KEY)),
        entry("jwt-provider", "sso", JSONWebKeySet={"Remote": {"URI": "https://a.example", "JWKSCluster": trust}}),
        entry("rate-limit", api, InstanceLevel=rate, Sources=[rate | {"Name": "*"}]),
        entry("fault-injection", api, Faults=[fault], Until="2100-01-01T00:00:00Z"),
        entry("telemetry", "global", Backend={"OTLP": "http://a"}, Tracing={"Enabled": 1}, AccessLogs={"Enabled": 1}),
        entry("ingress-gateway", "ingress", Listeners={"Port": 8080, "Protocol": "http", "Services": served}),
        entry("terminating-gateway", "exit", Services=[{"Name": api}, {"Name": billing}]),
        entry("api-gateway", "edge", Listeners=listeners),
        entry("http-route", api, **edge, Rules=[rule | {"Services": {"Name": api}} for rule in rules]),
        entry("tcp-route", "db", **edge, Services={"Name": "db"}, Filters=networks),
        entry("inline-certificate", shop, Certificate=LEAF.cert_pem, PrivateKey=LEAF.key_pem),
        entry("file-system-certificate", "unused", Certificate="/a", PrivateKey="/b"),
    )


def _change(chance: Random, table: fields.Table, block: Json) -> str:
    """Set one field of `block`, at any depth, and describe it. Blocks that exist are preferred."""
    choices = [one for one in _generated(table) for _ in range(4 if one.name in block else 1)]
    if not choices:
        return ""
    field = chance.choice(choices)
    kind = field.keys or field.type
    if field.name == "Arguments" and block["Name"] == extensions.EXT_AUTHZ:
        kind = extensions._ARGUMENTS[extensions.EXT_AUTHZ]
    old = block.get(field.name)
    if isinstance(kind, fields.Table) and isinstance(old, dict) and chance.random() < 0.95:
        return f"{field.name}.{_change(chance, kind, old)}"
    if isinstance(kind, fields.MapOf) and isinstance(kind.item, fields.Table) and old:
        return f"{field.name}.{_change(chance, kind.item, old[min(old)])}"
    if isinstance(kind, fields.Many) and isinstance(old, list) and old:
        if isinstance(kind.item, fields.Table) and chance.random() < 0.9:
            i = chance.randrange(len(old))
            return f"{field.name}[{i}].{_change(chance, kind.item, old[i])}"
        old.append(chance.choice((deepcopy(chance.choice(old)), _value(chance, field.name, kind.item))))
    else:
        if rivals := [name for name in sorted(block) if {name, field.name} <= _ALTERNATIVES]:
            del block[chance.choice(rivals)]
        block[field.name] = _value(chance, field.name, kind)
    return f"{field.name} = {block[field.name]!a:.300}"


def _generated(table: fields.Table) -> list[fields.Field]:
    return [
        field
        for field in table.fields
        if field.name not in _NOT_GENERATED
        and not isinstance(field.type, fields.Unread)
        and not proxy_config.is_escape_hatch(field.name)
    ]


def _value(chance: Random, name: str, kind: fields.Type) -> Any:
    if isinstance(kind, fields.Table):
        known = _generated(kind)
        chosen = [*kind.required, *chance.sample(known, min(len(known), chance.randint(1, 2)))]
        return {field.name: _value(chance, field.name, field.type) for field in chosen}
    if name in ("Add", "Set") and isinstance(kind, fields.MapOf) and chance.random() < 0.3:
        return {f"x-{i}": "a" for i in range(kind.count_max)}
    if isinstance(kind, fields.Many):
        return [_value(chance, name, kind.item) for _ in range(chance.choice((1, 1, 2)))]
    if isinstance(kind, fields.MapOf):
        return {_text(chance, ""): _value(chance, name, kind.item) for _ in range(chance.choice((1, 1, 2)))}
    if isinstance(kind, fields.Number):
        least = kind.low + 10**-kind.digits
        return chance.choice((kind.low, least, kind.high, kind.high - 1, chance.randint(kind.low, kind.high)))
    if isinstance(kind, fields.Duration):
        return chance.choice(_DURATIONS_NS)
    if isinstance(kind, fields.Text):
        return chance.choice(kind.words.split()) if kind.words else _text(chance, name, kind.chars_max)
    return chance.random() < 0.7 if isinstance(kind, fields.Switch) else {}


def _text(chance: Random, name: str, chars_max: int = 4096) -> str:
    if name == "JWKS":
        keys = [_key(chance) for _ in range(chance.choice((1, 1, 2)))]
        return base64.b64encode(json.dumps({"keys": keys}).encode(chance.choice(["utf-8"] * 9 + ["utf-16"]))).decode()
    if name in ("InlineString", "InlineBytes", "Certificate") and chance.random() < 0.8:
        pem = chance.choice(_PEMS)
        return base64.b64encode(pem.encode()).decode() if name == "InlineBytes" else pem
    if chance.random() < 0.3:
        return chance.choice(("", *_WORDS))
    is_expression = "Regex" in name or (name == "Value" and chance.random() < 0.5)
    text = "".join(chance.choices(_EXPRESSIONS if is_expression else _PIECES, k=chance.randint(1, 3)))
    if chance.random() < 0.05:
        text *= chars_max
    prefix = "http://a" if name == "URI" else "/" * ("Path" in name or "Rewrite" in name or chance.random() < 0.3)
    return (prefix + text)[:chars_max]


def _key(chance: Random) -> Json:
    key = dict(chance.choice(_KEYS))
    name = chance.choice((*key, "alg", "kid"))
    key[name] = chance.choice(_KEY_NAMES if name in ("alg", "crv", "kty") else _KEY_VALUES)
    return key
