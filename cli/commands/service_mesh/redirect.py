"""`rostra connect redirect-traffic`: installs the nftables rules that send connections to a transparent proxy."""

import json
import os
import re
import subprocess
from ipaddress import ip_network
from pathlib import Path

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag, unsupported
from rostra.cli.errors import Failed, UsageError
from rostra.cli.firewall.redirect_bypass import track_open_connections
from rostra.cli.firewall.redirect_keeper import Unit
from rostra.cli.firewall.redirect_rules import LEFT_ALONE, Redirect, nft_path, removal, ruleset, table_of
from rostra.cli.output import block, joined, note, say, warn
from rostra.mesh.virtual import OUTBOUND_PORT
from rostra.runtime.consul_version import is_called_consul
from rostra.runtime.network.redirects import UNIT_DIR, confirmed_tables
from rostra.runtime.parsing.inputs import InputError

#: By nftables table, the effect of a firewall that sees a connection only after its redirection.
_FIREWALLS = {
    "firewalld": "any host can call the service, because firewalld accepts redirected connections in every zone",
    "rostra": "only the cluster's nodes can call the service, because rostra_firewall restricts the sidecar's port",
}


def _run(call: Call) -> None:
    if call["restore"]:
        return _restore(call)
    proxy = call.client.get(path("agent", "service", call["proxy-id"])) if call["proxy-id"] else {}
    settings = proxy.get("Proxy", {})
    port = (
        call["proxy-outbound-port"] or settings.get("TransparentProxy", {}).get("OutboundListenerPort") or OUTBOUND_PORT
    )
    table = table_of(port)
    if call["status"]:
        return _status(call, table)
    if call["undo"]:
        return say(block(removal(table))) if call["dry-run"] else _undo(call, table)
    if proxy and settings.get("Mode") != "transparent":
        raise Failed(
            f'{proxy["ID"]} would not listen: set mode = "transparent" in its proxy, or in its service-defaults'
        )
    inbound = call["proxy-inbound-port"] or (settings.get("Config") or {}).get("bind_port") or proxy.get("Port")
    if not inbound or not call["proxy-uid"]:
        raise UsageError("give -proxy-uid, and -proxy-id or -proxy-inbound-port")
    trial_s = 0 if call["confirm"] else max(1, round(call["undo-after"]))
    rules = ruleset(_checked(call, port, inbound, settings.get("LocalServicePort", 0)), trial_s)
    if call["dry-run"]:
        return say(block(rules.rstrip()))
    if not call["netns"]:
        _prepare(call, table, rules)
    _nft(call, "-f", "-", given=rules)
    if trial_s:
        return say(
            f"Traffic is redirected for {trial_s}s. Test a new connection, then repeat the command with"
            " -confirm to keep the rules."
        )
    _keep(call, table, rules)
    return say("Successfully applied traffic redirection rules")


def _prepare(call: Call, table: str, rules: str) -> None:
    _nft(call, "--check", "-f", "-", given=rules)
    try:
        track_open_connections()
    except OSError as error:
        if not call["force"] and not is_called_consul():
            raise Failed(
                f"Nothing was changed: the rules may reset open connections, which cannot be tracked ({error})."
                " Load the kernel module nf_conntrack_netlink, or use -force to accept that."
            ) from None
    if call["confirm"]:
        _unit(call, table).stop()  # it would restore the previous rules
    tables = _nft(call, "list", "tables")
    for name, effect in _FIREWALLS.items():
        if f"table inet {name}\n" in tables:
            warn(f"with permissive mutual TLS, {effect}. See docs/guides/transparent-proxy.md.")


def _checked(call: Call, outbound: int, inbound: int, service: int) -> Redirect:
    def matching(pattern: str, what: str, texts: list[str]) -> list[str]:
        for text in texts:
            if not re.fullmatch(pattern, text):
                raise UsageError(f'"{text}" is not a valid {what}')
        return [text.replace(":", "-") if text[0].isdigit() else f'"{text}"' for text in texts]

    users = (
        matching(r"[0-9]+|[a-z_][\w.-]*", "user", one)
        for one in (call["uid"], [call["proxy-uid"], *call["exclude-uid"]])
    )
    ports = (matching(r"[0-9]+([:-][0-9]+)?", "port", call[f"exclude-{way}-port"]) for way in ("inbound", "outbound"))
    for text in (str(outbound), str(inbound), *call["exclude-inbound-port"], *call["exclude-outbound-port"]):
        if (ends := [1, *map(int, re.findall("[0-9]{1,9}", text)), 65535]) != sorted(ends):
            raise UsageError(f'"{text}" is not a port from 1 to 65535, or a range of ports')
    try:
        networks = [str(ip_network(text.partition("%")[0], strict=False)) for text in call["exclude-outbound-cidr"]]
        return Redirect._make((int(outbound), int(inbound), int(service), *users, *ports, networks))
    except ValueError as error:
        raise UsageError(str(error)) from None


def _status(call: Call, table: str) -> None:
    has_table = f"table inet {table}\n" in _nft(call, "list", "tables")
    listed = json.loads(_nft(call, "-j", "list", "table", "inet", table))["nftables"] if has_table else []
    sets = {one["set"]["name"]: one["set"].get("elem", []) for one in listed if "set" in one}
    is_confirmed = any(one["rule"]["chain"] == "confirmed_output" for one in listed if "rule" in one)
    trial_s = sets["trial"][0]["elem"]["expires"] if sets.get("trial") else None
    is_redirected = is_confirmed or trial_s is not None
    seen = [*sets.get("plain4", ()), *sets.get("plain6", ())]
    plain = sorted((86400 - one["elem"]["expires"], one["elem"]["val"]) for one in seen)
    callers = [{"Address": address, "SecondsAgo": ago} for ago, address in plain]
    found = {"Redirected": is_redirected, "Confirmed": is_confirmed, "TrialSeconds": trial_s, "PlainCallers": callers}
    if call.print_if_json(found):
        return None
    if not is_redirected:
        return say("Nothing is redirected" + ": the rules were not confirmed. -undo removes their table" * has_table)
    then = "; then the confirmed rules apply again" * is_confirmed
    say("Redirected" if trial_s is None else f"Redirected for {trial_s}s more{then}")
    lines = [f"{address} connected without the mesh {ago}s ago" for ago, address in plain]
    return say(joined(lines) or "Nobody has connected without the mesh since the rules were set, or in the last day")


def _keep(call: Call, table: str, rules: str) -> None:
    if call["netns"] or not Path(call["unit-dir"]).is_dir():
        return note(
            "The rules last until their network namespace is deleted or the host reboots; -dry-run -confirm prints them"
        )
    try:
        _unit(call, table).install(rules, spares_open=True)
    except (OSError, Failed) as error:
        raise Failed(f"the rules are in force, but only until the next boot or firewall reload: {error}") from None


def _unit(call: Call, table: str) -> Unit:
    return Unit(Path(call["unit-dir"]).absolute(), table)


def _restore(call: Call) -> None:
    if other := sorted(set(call.given) - {"restore", "unit-dir"}):
        raise UsageError(f"-restore applies to all confirmed rules, and cannot be combined with -{other[0]}")
    tables = confirmed_tables(Path(call["unit-dir"]))
    for table in tables:
        try:
            _unit(call, table).restore()
        except (OSError, InputError) as error:
            raise Failed(f"cannot restore the table {table}: {error}; as root, -confirm its rules again") from None
    say(f"Restored {', '.join(tables)}" if tables else "This host has no confirmed rules")


def _undo(call: Call, table: str) -> None:
    _nft(call, "--check", "-f", "-", given=removal(table) + "\n")
    if not call["netns"]:
        _unit(call, table).remove()
    _nft(call, "-f", "-", given=removal(table) + "\n")
    say("Nothing is redirected")


def _nft(call: Call, *words: str, given: str = "") -> str:
    inside = ["nsenter", f"--net={call['netns']}"] if call["netns"] else []
    done = subprocess.run([*inside, nft_path(), *words], input=given, capture_output=True, text=True, timeout=60)
    if done.returncode:
        first = done.stderr.partition("\n")[0]
        raise Failed(f"nft failed, and nothing was changed: {first}" + "; run this as root" * bool(os.geteuid()))
    return done.stdout


_FLAGS = (
    Flag(
        "proxy-id",
        "ID of the sidecar. Its ports are read from the agent, and only its service's port is redirected inbound."
        " If the proxy has no local_service_port, all inbound ports are, except those listed above.",
    ),
    Flag("proxy-uid", "User that Envoy runs as. Its connections are not redirected. Required for new rules."),
    Flag(
        "proxy-inbound-port",
        "Port of the proxy's public listener. Without -proxy-id, all inbound ports are redirected to it,"
        " except those listed above.",
        "whole",
    ),
    Flag(
        "proxy-outbound-port", "Port of the proxy's outbound listener. Default: that of -proxy-id, or 15001.", "whole"
    ),
    Flag(
        "uid", "Redirect only this user's connections, which get the service's identity. Default: all users.", "texts"
    ),
    Flag("exclude-uid", "Do not redirect this user's connections.", "texts"),
    Flag("exclude-inbound-port", "Do not redirect inbound connections to this port or FROM-TO range.", "texts"),
    Flag("exclude-outbound-port", "Do not redirect outbound connections to this port.", "texts"),
    Flag("exclude-outbound-cidr", "Do not redirect outbound connections to this network.", "texts"),
    Flag("netns", "Path of the network namespace to apply the rules in."),
    Flag("undo-after", "How long the rules last without -confirm.", "duration", 60.0),
    Flag(
        "confirm",
        "Keep the rules; with systemd and without -netns, also across reboots and firewall reloads.",
        "switch",
    ),
    Flag("force", "Apply the rules even if the kernel cannot keep them from resetting open connections.", "switch"),
    Flag("unit-dir", "Directory for the systemd unit that loads the rules at boot.", default=str(UNIT_DIR)),
    Flag("restore", "Load all confirmed rules again, and update and start their units.", "switch"),
    Flag("undo", "Remove the rules and the unit.", "switch"),
    Flag("status", "Show whether traffic is redirected, and who still connects without the mesh.", "switch"),
    FORMAT.with_help("Output format of -status."),
    Flag("dry-run", "Print the rules without applying them.", "switch"),
    *unsupported("consul-dns-ip consul-dns-port", "DNS is not redirected; use `rostra dns setup`"),
    *unsupported("node-name", "proxies belong to an agent; name that agent with -http-addr"),
    *unsupported("namespace", "there are no namespaces; omit the flag", accepts="default"),
)
_TEXT = (
    f"These ports are not redirected, except at virtual IPs or as the service's own port: {', '.join(LEFT_ALONE)}."
    " Neither are open connections, or connections within the host.\n\n"
    "-status and -undo see only the rules of one outbound port. If it is not 15001, give -proxy-id or"
    " -proxy-outbound-port."
)
COMMAND = Command(
    "connect redirect-traffic [options]",
    "Redirect this host's TCP connections through a transparent proxy",
    _run,
    _FLAGS,
    "agent",
    _TEXT,
    example="rostra connect redirect-traffic -proxy-id=web-sidecar-proxy -proxy-uid=60900\n"
    "rostra connect redirect-traffic -status",
)
