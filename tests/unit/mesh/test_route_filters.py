"""The fields `CORS`, `ClientNetworks`, `MaxRequestBytes` and `Compress` of routes."""

import random
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

import pytest

from rostra.mesh import client_networks, gateways
from rostra.mesh.entries import decode, field_of_level_12, show
from rostra.mesh.fields import Decoder
from rostra.mesh.kinds.cors import serialized
from tests.support.mesh_entries import entry

OFFICE = {"ClientNetworks": {"Allow": ["10.0.0.0/8"]}}
API = {"Services": [{"Name": "api"}]}
NEWER = [
    {"Filters": OFFICE},
    {"Filters": {"MaxRequestBytes": 1}},
    {"Filters": {"CORS": {"AllowOrigins": "*"}}},
    {"ResponseFilters": {"Compress": True}},
]


def errors_of(kind, **fields):
    """Decode as the HTTP API does, which ignores unknown fields that are empty."""
    return "\n".join(map(str, decode({"Kind": kind, "Name": "a", **fields}, Decoder([])).errors))


@pytest.mark.parametrize(
    ("filters", "error"),
    [
        *(({"ClientNetworks": empty}, "ClientNetworks") for empty in ({}, None, [], "", {"Deny": []})),
        *(({"ClientNetworks": {"Allow": empty, "Deny": "::1"}}, "Allow is empty") for empty in ([], None)),
        ({"ClientNetworks": {"Allow": [""], "Deny": "::1"}}, "is not an IP address"),
        ({"ClientNetworks": {"Allow": [None], "Deny": "::1"}}, "must be a text"),
        ({"ClientNetworks": {"Alow": [], "Deny": "::1"}}, "give Allow a value"),
        ({"ClientNetworks": {"allowed": ["::1"]}}, 'did you mean "Allow"'),
        ({"client_network": {"Allow": []}}, "give ClientNetworks a value"),
        ({"ClientNetworks": ["10.0.0.0/8"]}, "must be an object"),
        ({"ClientNetworks": {"Allow": "10.0.0.1/8"}}, "write 10.0.0.0/8"),
        ({"ClientNetworks": {"Deny": "fe80::1%eth0"}}, "has a zone"),
        *(
            ({"ClientNetworks": {"Deny": bad}}, "is not an IP address")
            for bad in ("*", "a.test", "10.0.0", "::1,::2", 1)
        ),
    ],
)
def test_empty_or_misspelt_list_is_refused(filters, error):
    assert error in errors_of("http-route", Rules=[API | {"Filters": filters}])
    assert error in errors_of("tcp-route", **API, Filters=filters)


@pytest.mark.parametrize(
    ("filters", "error"),
    [
        *(({"MaxRequestBytes": bad}, "MaxRequestBytes") for bad in (0, -1, None, "", "1MB")),
        ({"MaxRequestByte": 0}, "give MaxRequestBytes a value"),
        ({"CORS": {"AllowOrigins": []}}, "at least one origin"),
        ({"CORS": {"AllowOrigins": ["*", "https://a.test"]}}, "beside other values"),
        ({"CORS": {"AllowOrigins": "*", "AllowHeaders": "a, b"}}, "not a valid header name"),
        ({"CORS": {"AllowOrigins": "*", "AllowCredentials": True, "ExposeHeaders": "*"}}, "name the headers"),
        *(
            ({"CORS": {"AllowOrigins": bad}}, "is not an origin")
            for bad in ("a.test", "https://a.test/", "https://*a.test", "https://a.*", "http://a:0", "null", "")
        ),
    ],
)
def test_invalid_filter_is_refused(filters, error):
    assert error in errors_of("http-route", Rules=[API | {"Filters": filters}])


@pytest.mark.parametrize("fields", NEWER)
def test_filter_belongs_to_a_rule_and_needs_level_12(fields):
    assert "set it in the rule's" in errors_of("http-route", Rules=[{"Services": [{"Name": "api"} | fields]}])
    route = entry("http-route", "a", Rules=[API, API | fields])
    assert decode(show(route)) == (route, [])
    assert field_of_level_12(route) in next(iter(fields.values()))


def test_empty_fields_of_consuls_clients_stay_valid():
    filters = {
        "Headers": None,
        "URLRewrite": None,
        "RetryFilter": None,
        "TimeoutFilter": None,
        "JWT": None,
        "ExtAuthz": None,
    }
    rules = [{"Filters": filters, "Services": [{"Name": "api", "Filters": filters}]}]
    assert not errors_of("http-route", Rules=rules)
    assert not errors_of("tcp-route", Filters={"ClientNetworks": {"Allow": "::1", "Deny": []}})
    assert not field_of_level_12(entry("http-route", "a", Rules=[API | {"Filters": {"JWT": None}}]))
    assert field_of_level_12(entry("tcp-route", "a", Filters=OFFICE))


def test_origin_is_compared_as_browsers_spell_it():
    assert serialized("HTTPS://App.Test:443") == "https://app.test"
    assert serialized("https://*.a.test:80") == "https://*.a.test:80"
    assert serialized("http://[0:0::1]:080") == "http://[::1]"


def test_route_that_waits_or_has_an_older_agent_serves_no_restricted_rule():
    route = entry("http-route", "a", Rules=[API | fields for fields in NEWER])
    assert ["Services" in one for one in gateways.without_restricted(route)["Rules"]] == [False, False, True, True]
    waiting = gateways.while_waiting(route, "why")["Rules"]
    assert waiting == tuple({"Matches": ({},), "Filters": one["Filters"]} for one in route["Rules"][:2])
    assert "Services" not in gateways.without_restricted(entry("tcp-route", "a", **API, Filters=OFFICE))
    assert "Services" in gateways.without_restricted(entry("tcp-route", "a", **API))


def plain(address):
    return getattr(address, "ipv4_mapped", None) or address


def is_listed(address, texts):
    for network in map(ip_network, texts):
        if network.version == 6 and network.subnet_of(ip_network("::ffff:0:0/96")):
            network = ip_network((plain(network.network_address), network.prefixlen - 96))
        if plain(address) in network:
            return True
    return False


@pytest.mark.parametrize("seed", range(20))
def test_each_address_is_either_admitted_or_refused_in_both_spellings(seed):
    chance = random.Random(seed)
    bases = [*map(ip_address, ("10.1.2.3", "0.0.0.0", "255.255.255.255", "::ffff:10.1.2.3", "::", "2001:db8::1"))]

    def network():
        base = chance.choice(bases)
        length = chance.choice((0, base.max_prefixlen - chance.randrange(33), base.max_prefixlen))
        return ip_network((base, length), strict=False)

    networks = {
        name: [network() for _ in range(chance.randint(1, 3))]
        for name in chance.sample(("Allow", "Deny"), chance.randint(1, 2))
    }
    lists = {name: [*map(str, those)] for name, those in networks.items()}
    refused, admitted = client_networks.refused(lists), client_networks.admitted(lists)
    addresses = {one[end] for one in (*refused, *admitted) for end in (0, -1)}
    addresses = {*chance.sample(sorted(addresses, key=str), min(len(addresses), 40)), *bases}
    addresses |= {IPv6Address(f"::ffff:{one}") for one in addresses if isinstance(one, IPv4Address)}
    for address in addresses:
        is_allowed = "Allow" not in lists or is_listed(address, lists["Allow"])
        passes = is_allowed and not is_listed(address, lists.get("Deny", ()))
        assert sum(address in one for one in admitted) == passes, (lists, address)
        assert sum(address in one for one in refused) == (not passes), (lists, address)
