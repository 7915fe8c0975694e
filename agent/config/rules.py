"""Validate settings against each other, and derive the final names, addresses and ports.

Call `settle` after all flags and files are read, and `settle_definitions` once the effective settings are known.
Service and check definitions are validated by `check_definitions.py`, which is imported only if a file contains
definitions.
"""

import os
import re
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from rostra.agent.config.access import settle_access
from rostra.agent.config.node_name import default_node_name
from rostra.agent.config.problems import BAD, LoadState
from rostra.agent.config.reconnect import check_reconnect_timeouts
from rostra.agent.config.secret_sources import resolve
from rostra.agent.config.tls import settle_tls
from rostra.agent.config.tolerated import refuse_if_new
from rostra.agent.definitions.values import ANY_ADDRESS, Secret
from rostra.agent.settings.joins import CREDENTIALS, SOURCES_MAX, JoinSource, has_sdk, unknown_keys
from rostra.agent.settings.table import DEFAULTS
from rostra.runtime.consul_version import CURRENT
from rostra.runtime.network import names
from rostra.runtime.network.listeners import implies_ipv4
from rostra.wire.values.address import host_port, is_address, pack_address, parse_recursor

_UUID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")
#: The last label has a letter, so that a mistyped address is not taken for a name.
_HOST_NAME = re.compile(r"(?:[\w-]{1,63}\.){0,32}(?=[\w-]*[A-Za-z])[\w-]{1,63}\.?", re.ASCII)
RECURSORS_PER_NAME_MAX = 4
#: How long a start or reload waits for the names of all recursors.
RECURSOR_LOOKUPS_S = 0.5
TAGGED_ADDRESSES_MAX = 64
TAGGED_CHARS_MAX = 255
#: A valid response header. It must not allow header injection or response splitting.
_HEADER = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+: [\t -~\xa0-\xff]*")


def settle(found: LoadState) -> None:
    _settle_names(found)
    _settle_servers(found)
    _settle_addresses(found)
    _settle_ipv6_wildcards(found)
    _settle_tagged_addresses(found)
    _settle_joins(found, "retry_join", "join_sources")
    _settle_federation(found)
    settle_access(found)
    _settle_rest(found)
    check_reconnect_timeouts(found)
    if found.values["node_networks"] and not found.problems:
        _check_own_network(found)
    if found.watches or not found.values["disable_remote_exec"]:
        _settle_watches(found)
    if given := [name for name in ("ca_provider", "ca_config", "first_entries") if name in found.origins]:
        _settle_bootstrap(found, given)
    if not found.values["server"]:
        found.unused |= {key: None for key in found.given if key.startswith("autopilot.")}


def _settle_bootstrap(found: LoadState, given: Sequence[str]) -> None:
    if found.values["server"]:
        from rostra.agent.config.bootstrap import validate_bootstrap

        validate_bootstrap(found)
    else:
        found.unused |= {found.origins[name][1]: None for name in given}


def _settle_names(found: LoadState) -> None:
    v = found.values
    from rostra.wire.bounds import DATACENTER_CHARS_MAX, NODE_NAME_RULE, is_node_name
    from rostra.wire.values.dns_names import node_name_warnings

    v["node_name"] = str(v["node_name"]).strip() or default_node_name(found)
    if not is_node_name(v["node_name"]):
        found.reject_setting("node_name", f'"{v["node_name"]}" is not a valid node name: {NODE_NAME_RULE}')
    else:
        found.warnings += node_name_warnings(v["node_name"])
    v["node_id"] = str(v["node_id"]).lower()
    if v["node_id"] and not _UUID.fullmatch(v["node_id"]):
        found.reject_setting("node_id", f'"{v["node_id"]}" is not a UUID')
    v["datacenter"] = str(v["datacenter"]).lower()
    if not re.fullmatch(rf"[a-z0-9_-]{{1,{DATACENTER_CHARS_MAX}}}", v["datacenter"]):
        found.reject_setting(
            "datacenter",
            f'datacenter cannot be "{v["datacenter"]}": use only a-z, 0-9, - and _, {DATACENTER_CHARS_MAX} at most',
        )
    for name in ("domain", "alt_domain"):
        v[name] = str(v[name]).strip().strip(".").lower()
        if (v[name] or name == "domain") and not _is_domain(v[name]):
            found.reject_setting(name, f'"{v[name]}" is not a DNS domain')
    if v["node_meta"]:
        from rostra.agent.definitions.definition import meta_problem

        problem = meta_problem(v["node_meta"])
        if problem:
            found.reject_setting("node_meta", problem)


def _settle_servers(found: LoadState) -> None:
    v = found.values
    n = v["bootstrap_expect"]
    if v["dev"] and n > 1:
        found.reject_setting("bootstrap_expect", "'bootstrap_expect > 0' not allowed in dev mode")
    elif n > 0:
        if n > 1 and v["bootstrap"]:
            found.reject_setting(
                "bootstrap_expect", "'bootstrap_expect > 0' and 'bootstrap = true' are mutually exclusive"
            )
        if not v["server"]:
            found.reject_setting("bootstrap_expect", "'bootstrap_expect > 0' requires 'server = true'")
        if n == 1:
            v["bootstrap"] = True
            if v["dev"]:
                found.warnings.append("bootstrap_expect = 1: the same as bootstrap = true, which -dev implies")
        elif n % 2 == 0:
            survived = f"{n // 2 - 1}, as one of {n - 1}" if n > 2 else "none"
            found.warnings.append(f"bootstrap_expect = {n}: a cluster of {n} servers survives the loss of {survived}")
    elif v["bootstrap_expect"] < 0:
        found.reject_setting("bootstrap_expect", f"cannot be {n}")
    elif v["bootstrap"] and not v["server"]:
        found.reject_setting("bootstrap", "'bootstrap = true' requires 'server = true'")
    if v["non_voting_server"]:
        if not v["server"]:
            found.reject_setting("non_voting_server", "'non_voting_server = true' requires 'server = true'")
        elif v["dev"] or v["bootstrap"]:
            found.reject_setting("non_voting_server", "a server that never votes cannot form a cluster by itself")
        elif v["bootstrap_expect"] > 0:
            found.warnings.append("bootstrap_expect has no effect: a non-voting server does not bootstrap a cluster")
    if v["dev"] and v["data_dir"]:
        found.warnings.append("data_dir is not used with -dev: the state is in memory and is lost when the agent stops")
    elif not v["dev"] and not v["data_dir"] and not found.is_incomplete and not found.named("data_dir"):
        found.problem("", "", "data_dir cannot be empty: give -data-dir=PATH, or -dev to try things out")
    if v["data_dir"]:
        v["data_dir"] = os.path.abspath(v["data_dir"])
        if os.path.exists(v["data_dir"]) and not os.path.isdir(v["data_dir"]):
            found.reject_setting("data_dir", f"{v['data_dir']} is not a directory")


def _settle_addresses(found: LoadState) -> None:
    v = found.values
    v["bind_addr"] = v["bind_addr"] or "0.0.0.0"
    v["node_networks"] = tuple(part.strip() for text in v["node_networks"] for part in text.split(","))
    if v["advertise_addr"] in ANY_ADDRESS:
        found.reject_setting("advertise_addr", "advertise address cannot be 0.0.0.0, :: or [::]")
    elif not v["advertise_addr"] and v["bind_addr"] not in ANY_ADDRESS:
        v["advertise_addr"] = v["bind_addr"]
    elif not v["advertise_addr"] and not found.problems:
        try:
            v["advertise_addr"] = pick_address(host_addresses(), ipv6=v["bind_addr"] == "::")
        except ValueError as e:
            found.reject_setting("bind_addr", str(e))
    v["client_addrs"] = v["client_addrs"] or ("127.0.0.1",)
    v["http_addrs"] = v["http_addrs"] or v["client_addrs"]
    v["dns_addrs"] = v["dns_addrs"] or tuple(a for a in v["client_addrs"] if not a.startswith("unix://"))
    if any(a.startswith("unix://") for a in v["dns_addrs"]):
        found.reject_setting("dns_addrs", "DNS is not served on unix sockets")
    for name in ("https_addrs", "grpc_addrs", "grpc_tls_addrs"):
        v[name] = v[name] or tuple(a for a in v["client_addrs"] if not a.startswith("unix://"))
    if any(a.startswith("unix://") for a in v["https_addrs"]):
        found.concern(*found.origin("https_addrs"), "HTTPS is not served on unix sockets; they are left out")
        v["https_addrs"] = tuple(a for a in v["https_addrs"] if not a.startswith("unix://"))
    settle_tls(found)
    if v["sidecar_min_port"] > v["sidecar_max_port"]:
        found.reject_setting("sidecar_min_port", f"{v['sidecar_min_port']} is above ports.sidecar_max_port")
    for field_name, is_wanted in (("join_port", True), ("server_port", v["server"])):
        if is_wanted and v[field_name] < 1 and not (v["dev"] and field_name == "server_port" and not v[field_name]):
            found.reject_setting(field_name, f"invalid port {v[field_name]}: other nodes have to know it; 1 to 65535")
    _refuse_shared_ports(found)
    _refuse_covered_addresses(found)
    exposed = [a for a in dict.fromkeys((v["bind_addr"], *v["http_addrs"])) if not _is_local(a)]
    if v["dev"] and exposed:
        found.warnings.append(
            f"-dev is open to everyone who can reach {', '.join(exposed)}: no access control, state in memory"
        )


def _settle_ipv6_wildcards(found: LoadState) -> None:
    """Decide whether `::` serves IPv4 clients too. An upgrade alone must not expose the API on further addresses."""
    v = found.values
    enabled = [f"{name}_addrs" for name in ("http", "https", "grpc", "grpc_tls", "dns") if v[f"{name}_port"] >= 0]
    wildcards = tuple(name for name in enabled if implies_ipv4(v[name]))
    if v["consul_api"] == CURRENT:
        v["implied_ipv4"] = wildcards
        return
    v["implied_ipv4"] = ()
    for name in wildcards:
        found.concern(
            *found.origin(name if name in found.origins else "client_addrs"),
            '"::" serves only IPv6. Write ":: 127.0.0.1" to serve local IPv4 clients too, such as the CLI.'
            f' To serve all IPv4 addresses, write "0.0.0.0 ::" or set consul_api = "{CURRENT}"',
        )


def _settle_tagged_addresses(found: LoadState) -> None:
    given = found.values["tagged_addresses"]
    texts = [*given, *given.values()]
    if len(given) > TAGGED_ADDRESSES_MAX or not all(
        len(one) <= TAGGED_CHARS_MAX and one.isprintable() for one in texts
    ):
        found.values["tagged_addresses"] = {}
        limits = f"{TAGGED_ADDRESSES_MAX} entries, with names and values of {TAGGED_CHARS_MAX} printable characters"
        found.concern(*found.origin("tagged_addresses"), f"may have at most {limits}; it is ignored")


def _settle_joins(found: LoadState, name: str, sources_name: str) -> None:
    """Move the `provider=` and `exec=` entries of the setting `name` to `sources_name`, leaving plain addresses."""
    v = found.values
    sources = list(dict.fromkeys(entry for entry in v[name] if isinstance(entry, JoinSource)))
    v[name] = tuple(entry for entry in v[name] if isinstance(entry, str))
    if len(sources) > SOURCES_MAX:
        found.reject_setting(name, f"has {len(sources)} entries with provider= or exec=; the limit is {SOURCES_MAX}")
    v[sources_name] = tuple(_settle_cloud(found, one, name) if one.provider else one for one in sources)


def _settle_federation(found: LoadState) -> None:
    from rostra.wire.bounds import DATACENTER_CHARS_MAX

    v = found.values
    v["primary_datacenter"] = v["primary_datacenter"].lower()
    if not re.fullmatch(rf"[a-z0-9_-]{{0,{DATACENTER_CHARS_MAX}}}", v["primary_datacenter"]):
        v["primary_datacenter"] = ""
        rule = f"must be the name of a datacenter: only a-z, 0-9, - and _, {DATACENTER_CHARS_MAX} at most"
        found.reject_setting("primary_datacenter", rule)
    if not v["server"]:
        for name in ("retry_join_wan", "start_join_wan", "link_token", "primary_gateways", "links_through_gateways"):
            if name in found.origins:
                found.unused[found.origins[name][1]] = None
    v["retry_join_wan"] = (*v["retry_join_wan"], *v["primary_gateways"])
    v["primary_gateways"] = ()
    _settle_joins(found, "retry_join_wan", "join_wan_sources")


def _settle_cloud(found: LoadState, source: JoinSource, setting: str) -> JoinSource:
    import json

    keys = json.loads(source.details.reveal())
    where, key = found.origin(setting)
    for name in CREDENTIALS:
        for kind in ("file", "env"):
            if (reference := keys.pop(f"{name}_{kind}", None)) is None:
                continue
            if name in keys:
                found.problem(where, key, f"give only one of {name}, {name}_file and {name}_env")
            elif (secret := resolve(found, {kind: reference}, where, key)) is not BAD:
                keys[name] = secret
    source = source._replace(details=Secret(json.dumps(keys)))
    if unknown := unknown_keys(source):
        found.concern(where, key, f"provider={source.provider} ignores these keys: {', '.join(unknown[:8])}")
    if not has_sdk(source.provider):
        from rostra.agent.cluster.clouds import how_to_get_sdk

        why = f"provider={source.provider} finds no server without its SDK: {how_to_get_sdk(source.provider)}"
        found.concern(where, key, why)
    return source


def _settle_recursor(found: LoadState, recursor: str, wait_until: float) -> list[str]:
    """Validate a DNS recursor and return its addresses.

    A host name is resolved while the configuration loads. Resolving it for each query could loop, because the host's
    resolver may forward queries to this agent. If that resolver gives no address by the monotonic time `wait_until`,
    the name is returned, and the DNS server resolves it in the background.
    """
    try:
        host, port = parse_recursor(recursor)
    except ValueError:
        host, port = "", 0
    is_name = bool(_HOST_NAME.fullmatch(host)) and "[" not in recursor
    if not (is_name or is_address(host)) or not 0 < port < 65536:
        found.reject_setting("recursors", f'"{recursor}" is not an address or a host name, with an optional port')
        return []
    hosts = [host]
    if is_name:
        answer = names.recent(host, 0.0, wait_until - time.monotonic())
        if not answer.addresses:
            why = f'cannot resolve "{host}" ({answer.problem}); it is not used until it resolves'
            found.concern(*found.origin("recursors"), why)
            return [recursor]
        hosts = list(answer.addresses[:RECURSORS_PER_NAME_MAX])
    addresses = [host_port(one, port) for one in hosts] if is_name else [recursor]
    if set(hosts) & set(ANY_ADDRESS):
        found.reject_setting(
            "recursors", f'"{recursor}" is not the address of a server: it cannot be 0.0.0.0, :: or [::]'
        )
    elif any(_is_own_dns(one, found.values["dns_addrs"], found.values["dns_port"]) for one in addresses):
        found.reject_setting("recursors", f'"{recursor}" is this agent\'s own DNS: name an upstream DNS server')
    return addresses


def _refuse_shared_ports(found: LoadState) -> None:
    v = found.values
    taken: list[tuple[str, str, int]] = []
    listeners = [("DNS", "dns_port", v["dns_addrs"]), ("HTTP", "http_port", v["http_addrs"])]
    listeners += [("HTTPS", "https_port", v["https_addrs"])]
    listeners += [("gRPC", "grpc_port", v["grpc_addrs"]), ("gRPC TLS", "grpc_tls_port", v["grpc_tls_addrs"])]
    listeners += [("join", "join_port", (v["join_addr"] or v["bind_addr"],))]
    listeners += [("server RPC", "server_port", (v["bind_addr"],))] if v["server"] else []
    for label, field_name, addresses in listeners:
        port = v[field_name]
        for address in addresses:
            for other, other_address, other_port in taken:
                same = address == other_address or {address, other_address} & set(ANY_ADDRESS)
                if port > 0 and port == other_port and same and other != label:
                    found.reject_setting(field_name, f"{label} address {address}:{port} already configured for {other}")
            taken.append((label, address, port))


def _refuse_covered_addresses(found: LoadState) -> None:
    """Refuse a wildcard beside another address of its IP version, because one port cannot be bound to both."""
    v = found.values
    problems = {}
    for name in ("http", "https", "dns", "grpc_tls", *(() if v["dev"] else ("grpc",))):  # -dev starts without gRPC
        hosts = [host for host in v[f"{name}_addrs"] if v[f"{name}_port"] > 0 and not host.startswith("unix://")]
        setting = f"{name}_addrs" if f"{name}_addrs" in found.origins else "client_addrs"
        for host in hosts:
            wildcard = "::" if ":" in host else "0.0.0.0"
            if host != wildcard and wildcard in hosts:
                problems[setting] = f"{wildcard} includes {host}, and a port cannot listen on both: remove one of them"
    for setting, message in problems.items():
        found.reject_setting(setting, message)


def _settle_rest(found: LoadState) -> None:
    v = found.values
    v["http_max_conns_per_client"] = max(0, v["http_max_conns_per_client"])  # Consul takes both for no limit
    for name in ("kv_max_value_bytes", "txn_max_bytes", "retry_max"):
        if v[name] < 0:
            found.reject_setting(name, f"cannot be {v[name]}")
    if v["rpc_rate"] > 0 and not 1 <= v["rpc_max_burst"] < 2**63:
        burst, v["rpc_max_burst"] = v["rpc_max_burst"], min(max(1, v["rpc_max_burst"]), 2**63 - 1)
        found.concern(
            *found.origin("rpc_max_burst"), f"cannot be {burst} with limits.rpc_rate; {v['rpc_max_burst']} applies"
        )
    if v["check_output_bytes_max"] < 1:
        found.reject_setting(
            "check_output_bytes_max", f"cannot be {v['check_output_bytes_max']}; it must be at least 1"
        )
    _settle_unix_mode(found)
    if v["retry_interval_s"] == 0:
        found.reject_setting("retry_interval_s", "cannot be 0")
    if len(v["check_targets"]) > 256:
        found.reject_setting("check_targets", f"has {len(v['check_targets'])} networks; the limit is 256")
    for name in ("allow_write_http_from", "check_targets", "dns_trusted_networks", "node_networks"):
        for network in v[name]:
            import ipaddress

            try:
                ipaddress.ip_network(network, strict=False)
            except ValueError:
                found.reject_setting(name, f'"{network}" is not a network such as 10.0.0.0/8')
    for name in ("dns_udp_answer_limit", "dns_a_record_limit", "dns_rate_limit"):
        if v[name] < 0:
            found.reject_setting(name, f"cannot be {v[name]}; 0 or more")
    for name in ("dns_soa_refresh_s", "dns_soa_retry_s", "dns_soa_expire_s", "dns_soa_min_ttl_s"):
        if not 0 <= v[name] < 2**32:
            found.reject_setting(name, f"cannot be {v[name]}; 0 to 4294967295 seconds")
    wait_until = time.monotonic() + RECURSOR_LOOKUPS_S
    v["recursors"] = tuple(one for given in v["recursors"] for one in _settle_recursor(found, given, wait_until))
    for name, value in v["http_response_headers"].items():
        if not _HEADER.fullmatch(f"{name}: {value}"):
            found.reject_setting("http_response_headers", f"{name!a} and its value are not a valid HTTP header")


def _check_own_network(found: LoadState) -> None:
    from rostra.runtime.network.networks import Networks

    address = found.values["advertise_addr"]
    if address not in Networks(found.values["node_networks"]):
        found.concern(
            *found.origin("node_networks"),
            f"this node's own address {address} is not in it, so nodes with this setting refuse it; add its network",
        )


def _settle_unix_mode(found: LoadState) -> None:
    v = found.values
    v["unix_mode"] = v["unix_mode"] or DEFAULTS["unix_mode"]
    if re.fullmatch(r"0*[0-7]{1,4}", v["unix_mode"]):
        return
    message = f'"{v["unix_mode"]}" is not a file mode such as 0660'
    if any(a.startswith("unix://") for name in ("http_addrs", "grpc_addrs", "grpc_tls_addrs") for a in v[name]):
        found.reject_setting("unix_mode", message)
    else:  # Consul, too, reads it only for a socket
        found.concern(*found.origin("unix_mode"), message)


def _is_own_dns(recursor: str, hosts: Sequence[str], port: int) -> bool:
    host, its_port = parse_recursor(recursor)
    if its_port != port:
        return False
    if ("::" if ":" in host else "0.0.0.0") in hosts:
        hosts = [host] if _is_local(host) else host_addresses()
    return pack_address(host) in map(pack_address, hosts)


def _is_domain(text: str) -> bool:
    from rostra.dns.name import parse_zone

    try:
        return bool(parse_zone(text)) and not re.search(r"[\s/]", text)
    except ValueError:
        return False


def settle_definitions(found: LoadState) -> None:
    if not found.services and not found.checks:
        return
    from rostra.agent.config.check_definitions import problems
    from rostra.agent.definitions.definition import Scripts

    v = found.values
    if v["server"]:
        _drop_servers_service(found)
    scripts = Scripts(v["enable_script_checks"], v["enable_local_script_checks"])
    data_dir = "" if v["dev"] else v["data_dir"]
    wrong = problems(
        found.services,
        found.checks,
        node=v["node_name"],
        scripts=scripts,
        data_dir=data_dir,
        is_server=v["server"],
        bind_address=v["bind_addr"],
        sidecar_ports=range(v["sidecar_min_port"], v["sidecar_max_port"] + 1),
        warn=found.warnings.append,
        refuse=partial(refuse_if_new, found),
    )
    for where, what, message in wrong:
        found.problem(where, what, message)


def _drop_servers_service(found: LoadState) -> None:
    """Drop, with a warning, a service that has the servers' reserved ID. Consul also starts with such a definition."""
    from rostra.agent.registration.bounds import SERVERS_SERVICE

    for definition in list(found.services):
        if (definition.value.get("id") or definition.value["name"]).lower() == SERVERS_SERVICE:
            found.services.remove(definition)
            why = f'not registered: servers are found by the ID "{SERVERS_SERVICE}"; give it another name and ID'
            found.concern(definition.where, "service", why)


def _settle_watches(found: LoadState) -> None:
    from rostra.agent.definitions.watch import handler_problem, read_watch

    for definition in found.watches:
        try:
            read_watch(definition.value)
            problem = handler_problem(definition.value)
        except ValueError as e:
            problem = str(e)
        if problem:
            found.problem(definition.where, "watches", problem)
    connections = found.values["http_max_conns_per_client"]
    if connections and len(found.watches) * 2 > connections:
        found.warnings.append(
            f"{len(found.watches)} watches take most of the {connections} connections that a host may have open to the"
            " agent: raise limits.http_max_conns_per_client"
        )
    v = found.values
    # Without an HTTP port, handlers use the agent's socket in the data directory, which -dev does not have.
    if v["dev"] and v["http_port"] < 0 and not any(a.startswith("unix://") for a in v["http_addrs"]):
        found.concern(
            *found.origin("http_port"), "with -dev, `watches` and remote execution need HTTP; they do not run"
        )
        found.watches = []
        v["disable_remote_exec"] = True
    if not found.values["disable_remote_exec"]:
        found.warnings.append(
            "disable_remote_exec = false: whoever can write keys and fire events runs programs here as the agent's user"
        )


def _is_local(address: str) -> bool:
    return address.startswith(("127.", "unix://")) or address == "::1"


def pick_address(addresses: Sequence[str], *, ipv6: bool) -> str:
    """Choose the address to advertise on a host that binds to all. Raises ValueError with advice if it is ambiguous."""
    family = [a for a in addresses if (":" in a) == ipv6 and not _is_local(a)]
    private = family if ipv6 else [a for a in family if _is_private(a)]
    if len(private) == 1:
        return private[0]
    if len(family) == 1 and not private:
        return family[0]
    if not family:
        raise ValueError("no address to advertise was found on this host: give one with -advertise or -bind")
    raise ValueError(
        f"cannot choose an address to advertise among {', '.join(private or family)}. Give one with -advertise or -bind"
    )


def _is_private(address: str) -> bool:
    a, b = (int(part) for part in address.split(".")[:2])
    return a == 10 or (a == 172 and 16 <= b <= 31) or (a == 192 and b == 168) or (a == 100 and 64 <= b <= 127)


def host_addresses() -> list[str]:
    """Return the addresses of this host's interfaces, except link-local ones."""
    import array
    import fcntl
    import struct

    entry = 40  # bytes of a struct ifreq on 64-bit Linux; the IPv4 address is at 20
    table = array.array("B", bytes(entry * 256))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        request = struct.pack("iL", len(table), table.buffer_info()[0])
        used = struct.unpack("iL", fcntl.ioctl(probe, 0x8912, request))[0]  # SIOCGIFCONF
    found = [socket.inet_ntoa(table[at + 20 : at + 24].tobytes()) for at in range(0, used, entry)]
    with suppress(OSError), open("/proc/net/if_inet6", encoding="ascii") as lines:
        for line in lines:
            digits, _index, _prefix, scope, *_rest = line.split()
            if scope == "00":
                found.append(socket.inet_ntop(socket.AF_INET6, bytes.fromhex(digits)))
    return list(dict.fromkeys(a for a in found if not a.startswith("169.254.")))
