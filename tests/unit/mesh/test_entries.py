"""An entry is decoded to one canonical form, or refused with all its errors."""

import json
from random import Random
from typing import Any

import jsonschema
import pytest

from docs.generate import entries_page
from rostra.agent.entries.validation import read_entry
from rostra.mesh import fields
from rostra.mesh.entries import KINDS, decode, key_of, schema, show
from rostra.mesh.fields import Decoder, dotted
from rostra.mesh.graph import contradictions_among
from rostra.mesh.lint import remarks_among
from rostra.runtime.parsing.hcl import parse_hcl
from tests.support.mesh_certs import MeshCA
from tests.support.mesh_entries import entry


def faults(kind: str, **given: Any) -> list[str]:
    return [str(fault) for fault in read_entry({"Kind": kind, "Name": "web", **given}).errors]


def test_hcl_with_blocks_snake_case_and_weak_types_means_the_same_as_json() -> None:
    text = """
        kind = "service-resolver"
        name = "web"
        connect_timeout = "1.5s"
        subsets "v1" { only_passing = "true" }
        subsets "v2" { only_passing = false }
        failover "*" { targets { service = "old" } }
        load_balancer { policy = "least_request" least_request_config { choice_count = "3" } }
    """
    meant = {
        "Kind": "service-resolver",
        "Name": "web",
        "ConnectTimeout": 1_500_000_000,
        "Subsets": {"v1": {"OnlyPassing": True}, "v2": {}},
        "Failover": {"*": {"Targets": ({"Service": "old"},)}},
        "LoadBalancer": {"Policy": "least_request", "LeastRequestConfig": {"ChoiceCount": 3}},
    }
    assert decode(parse_hcl(text).value) == (meant, [])


def test_all_errors_are_reported_with_path_and_suggestion() -> None:
    routes = [
        {"Match": {"HTTP": {"PathRegex": "(?=a)", "Methods": ["FETCH"]}}},
        {"Destination": {"num_retrys": 1, "RequestTimeout": "soon"}},
    ]
    method, name, duration, regex = faults("service-router", Routes=routes)
    assert regex.endswith("invalid perl operator: (?=, at character 1 (at Routes[0].Match.HTTP.PathRegex)")
    assert method.startswith('Route[0] Methods contains an invalid method "FETCH"; it may be GET, ')
    assert name == 'invalid config key "Routes[1].Destination.num_retrys"; did you mean "NumRetries"?'
    assert duration == "Routes[1].Destination.RequestTimeout must be a duration such as \"5s\", not 'soon'"


ALLOWED = {"Name": "a", "Action": "allow"}
BY_PATH = {"Name": "a", "Permissions": [{"Action": "allow", "HTTP": {"PathExact": "/"}}]}


@pytest.mark.parametrize(
    ("kind", "given", "said"),
    [
        ("service-splitter", {"Splits": [{"Weight": -10}, {"Weight": 110, "Service": "b"}]}, "between 0 and 100"),
        ("service-resolver", {"Redirect": {"Service": "WEB"}}, 'is "web" itself'),
        ("service-resolver", {"LoadBalancer": {"HashPolicies": [{"SourceIP": True}]}}, "non-hash-based Policy"),
        ("service-defaults", {"Protocol": "htpp"}, "it may be tcp, http"),
        ("service-defaults", {"protocol": "tcp", "Protocol": "http"}, "Protocol is given twice"),
        ("service-defaults", {"UpstreamConfig": {"Overrides": [{}]}}, "Name is required"),
        ("proxy-defaults", {}, 'only "global" is supported'),
        ("service-intentions", {"Sources": [ALLOWED | {"Peer": "*"}]}, "without a wildcard"),
        ("service-intentions", {"Sources": [ALLOWED | {"Peer": "West"}]}, 'Peer must be in lower case: write "west"'),
        ("service-intentions", {"Sources": [ALLOWED | {"Namespace": "other"}]}, "enterprise feature"),
        (
            "service-intentions",
            {"Sources": [ALLOWED, ALLOWED | {"Name": "A"}]},
            'Sources[1] defines "A" more than once',
        ),
        ("service-intentions", {"Sources": [ALLOWED | BY_PATH]}, "Sources[0].Action must be omitted"),
        ("service-intentions", {"Name": "*", "Sources": [BY_PATH]}, "wildcarded destinations"),
        ("service-intentions", {"Sources": [ALLOWED | {"OpenConnections": "-1ms"}]}, '"close", "keep", or a duration'),
        ("jwt-provider", {"JSONWebKeySet": {"Local": {"JWKS": "{"}}}, "valid base64"),
        ("http-route", {"Rules": [{"Matches": [{"Path": {"Match": "regex", "Value": "("}}]}]}, "missing )"),
        ("tcp-route", {"Services": [{"Name": "a"}, {"Name": "b"}]}, "maximum element count 1"),
        ("api-gateway", {"Listeners": [{"Name": "a", "Port": 1, "Protocol": "tcp", "Hostname": "a"}]}, "using TCP"),
        ("fault-injection", {"Faults": [{"Abort": 503}]}, "Until is required"),
        ("fault-injection", {"Faults": [{"Abort": 503}], "Until": "2030-01-01"}, "with its zone"),
        ("rate-limit", {"Sources": [{"Name": "a"}]}, "RequestsPerSecond or Routes"),
    ],
)
def test_invalid_entry_is_refused(kind: str, given: Any, said: str) -> None:
    assert said in faults(kind, **given)[0]


def test_meaningful_zero_is_kept() -> None:
    checked = {"Defaults": {"PassiveHealthCheck": {"EnforcingConsecutive5xx": 0}}}
    assert entry("service-defaults", "web", UpstreamConfig=checked)["UpstreamConfig"] == checked


ODD: tuple[Any, ...] = (None, "", "\n", -1, 2**70, 0.5, float("nan"), True, [], [None], [[]], {}, {1: 2}, b"x", "*")


def _something(of: fields.Type, chance: Random, odd: float) -> Any:
    if chance.random() < odd:
        return chance.choice(ODD)
    if isinstance(of, fields.Table):
        those = [field for field in of.fields if field.required or chance.random() < 0.4]
        return {f.name: _something(f.type, chance, odd) for f in those if f.name not in ("Peer", "SamenessGroup")}
    if isinstance(of, fields.Collection):
        items = [_something(of.item, chance, odd) for _ in range(chance.choice((1, 1, 2)))]
        return dict(zip(("a", "b"), items)) if isinstance(of, fields.MapOf) else items
    if isinstance(of, fields.Text):
        return chance.choice(of.words.split() or ("a", "keep", "/a", "2030-01-01T00:00:00Z"))
    if isinstance(of, fields.Number):
        return chance.choice((of.low, of.high))
    if isinstance(of, fields.Duration):
        return "1s"
    if isinstance(of, fields.Opaque):
        return {"a": [1]}
    return True


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_random_entry_is_refused_or_round_trips_and_fits_schema(kind: str) -> None:
    chance = Random(kind)
    valid = 0
    validator = jsonschema.Draft202012Validator(schema(KINDS[kind]))
    for _ in range(300):
        given = _something(KINDS[kind].table, chance, chance.choice((0, 0, 0.1)))
        found, wrong = decode(given)
        if not wrong and (valid := valid + 1) <= 30:
            shown = json.loads(json.dumps(show(found)))
            assert decode(found) == (found, [])
            assert show(decode(shown).entry) == show(found)
            validator.validate(shown)
            contradictions_among({key_of(found): found})
            list(remarks_among({key_of(found): found}))
    assert valid


def test_docs_match_entry_tables() -> None:
    assert entries_page.PAGE.read_text().partition(entries_page.BEGIN)[2] == entries_page.tables(), "run `make docs`"


def test_inline_certificate_needs_matching_key_in_private_key_field() -> None:
    own = MeshCA().leaf("shop")
    other = MeshCA().leaf("shop")

    def said(certificate: str, key: str) -> str:
        return "\n".join(faults("inline-certificate", Certificate=certificate, PrivateKey=key))

    assert said(own.cert_pem + other.cert_pem, own.key_pem) == ""
    assert said(own.cert_pem, other.key_pem).startswith("the private key is not that of the certificate")
    assert said(own.cert_pem, own.key_pem[:99]).startswith("failed to parse private key PEM")
    assert said(own.cert_pem[:99], own.key_pem).startswith("failed to parse certificate PEM")
    assert said(own.cert_pem + own.key_pem, own.key_pem).startswith("Certificate holds a private key")


@pytest.mark.parametrize(
    ("kind", "fields", "path"),
    [
        ("http-route", {"Rules": {"Filters": {"ExtAuthz": {"Enabled": False}}}}, "Rules[0].Filters.ExtAuthz"),
        ("api-gateway", {"ext_authz": {}}, "ext_authz"),
        ("rate-limit", {"config": {"ReadRate": 0}}, "config"),
        (
            "service-defaults",
            {"UpstreamConfig": {"Defaults": {"Limits": {"PassiveHealthCheck": {"MaxEjectionPercent": 0}}}}},
            "UpstreamConfig.Defaults.Limits.PassiveHealthCheck",
        ),
    ],
)
def test_unsupported_block_with_only_zeros_is_ignored_with_a_warning(kind: str, fields: Any, path: str) -> None:
    ignored: list[Any] = []
    errors = decode({"Kind": kind, "Name": "a", **fields}, Decoder(ignored)).errors
    assert not [error for error in errors if error.is_decoding]
    assert list(map(dotted, ignored)) == [path]


def test_unsupported_block_with_a_value_is_refused_with_advice() -> None:
    errors = decode({"Kind": "api-gateway", "Name": "a", "ExtAuthz": {"Enabled": True}}, Decoder(ignored=[])).errors
    assert '"ExtAuthz": it is not supported; builtin/ext-authz' in str(errors[0])
