"""The items of the production checklist in SECURITY.md that only advise. Does no IO.

An open item is a note and never a failure: each setting is valid, and scripts rely on the exit status of `doctor`.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from rostra.agent.config import Config
from rostra.cli.doctor.facts import Facts
from rostra.runtime.tls.secret import is_loopback

#: Pairs of a risk and its remedy.
Advice = Iterator[tuple[str, str]]


class Item(NamedTuple):
    name: str
    holds: str
    advise: Callable[[Config, Facts], Advice]
    probe: str = ""  # of `examine.gather`, if the configuration does not tell


def _set(setting: str) -> str:
    return f"set `{setting}`, and restart the node"


def _exposed(addresses: Iterable[str], port: int) -> str:
    """List the addresses of a listener that other hosts can reach."""
    return ", ".join(one for one in addresses if port >= 0 and not (one.startswith("unix://") or is_loopback(one)))


def _default_deny(config: Config, facts: Facts) -> Advice:
    if not config.acl_enabled or config.acl_default_policy != "deny":
        setting = _set('acl { enabled = true default_policy = "deny" }')
        yield "this agent allows requests without a token", f"follow docs/operate/acl.md on the servers: {setting}"
    if config.default_intention_policy == "allow":
        setting = _set('default_intention_policy = "deny"')
        yield "calls without an intention are allowed", f"create intentions for all needed calls, then {setting}"


def _join_secret(config: Config, facts: Facts) -> Advice:
    if facts.trusts_secret:
        yield (
            "anyone who knows the shared secret (encrypt) can add a node",
            "run `rostra operator cluster-ca drop-secret`, and give new nodes join tokens",
        )


def _plaintext(config: Config, facts: Facts) -> Advice:
    for name, exposed, secure in (
        ("http", _exposed(config.http_addrs, config.http_port), "https"),
        ("grpc", _exposed(config.grpc_addrs, config.grpc_port), "grpc_tls"),
    ):
        if exposed:
            setting = _set(f'addresses {{ {name} = "127.0.0.1" }}')
            yield (
                f"ports.{name} carries tokens without TLS on {exposed}",
                f"move remote clients to ports.{secure} (docs/operate/tls.md), then {setting}",
            )


def _rate_limits(config: Config, facts: Facts) -> Advice:
    exposed = _exposed(config.http_addrs, config.http_port) or _exposed(config.https_addrs, config.https_port)
    if exposed and not (config.request_limits == "enforcing" and min(config.read_rate, config.write_rate) > 0):
        setting = _set('limits { request_limits { mode = "enforcing" read_rate = 1000 write_rate = 100 } }')
        yield (
            f"one client of the API on {exposed} can overload it",
            f"{setting}. Choose rates above those of your busiest client. Limits turn the HTTP fast path off",
        )


def _dns_access(config: Config, facts: Facts) -> Advice:
    exposed = _exposed(config.dns_addrs, config.dns_port)
    if exposed and not (config.acl_enabled and config.token_dns.reveal()):
        setting = _set('addresses { dns = "127.0.0.1" }')
        yield (
            f"DNS on {exposed} needs no token, and the configuration has no separate DNS token to restrict it",
            f"{setting}. If other hosts need it, set acl.tokens.dns to a token that reads only what they may see",
        )


def _remote_code(config: Config, facts: Facts) -> Advice:
    if config.enable_script_checks:
        setting = _set("enable_script_checks = false enable_local_script_checks = true")
        yield "whoever can register a check can run programs", f"define script checks in files, then {setting}"
    if not config.disable_remote_exec:
        yield "whoever can write keys and fire events can run programs", _set("disable_remote_exec = true")
    if config.proxy_escape_hatches:
        yield "whoever can configure a proxy can run code in Envoy", _set("proxy { escape_hatches = false }")


def _token_dirs(config: Config, facts: Facts) -> Advice:
    if config.server and not config.token_dirs:
        setting = _set('token_dirs = "/run/secrets"')
        yield (
            "the files that this server may send to Vault as credentials are not confined to a directory",
            f"{setting}. If you keep such files elsewhere, list their directories instead",
        )


def _recovery_key(config: Config, facts: Facts) -> Advice:
    for path in facts.recovery_keys:
        yield f"the recovery key {path} would be lost with this host", "move it off the servers, apart from snapshots"


ITEMS = (
    Item("default-deny", "ACLs and intentions deny by default", _default_deny),
    Item("join-secret", "new nodes need a join token", _join_secret, "trusts_secret"),
    Item("plaintext", "HTTP and gRPC without TLS are served only to this host", _plaintext),
    Item("rate-limits", "the API is served only to this host, or has rate limits", _rate_limits),
    Item("dns-access", "DNS is served only to this host, or has its own token", _dns_access),
    Item("remote-code", "no client of the API can run code on this host", _remote_code),
    Item("token-dirs", "this node reads no Vault credentials outside `token_dirs`", _token_dirs),
    Item("recovery-key", "no `recovery.key` is left in the configuration directory", _recovery_key, "recovery_keys"),
)
