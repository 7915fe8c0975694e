"""`rostra connect redirect-traffic`: installs the nftables rules that send connections to a transparent proxy.

Each proxy has its own table, for IPv4 and IPv6. New rules can be installed on trial, in case they lock the operator
out. Trial rules apply only while the nftables set `trial` is not empty, and the kernel expires that set's only element
after a minute. The previously confirmed rules, if any, then apply again. A lockout therefore ends even if no process is
running to undo it.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from ipaddress import ip_network
from pathlib import Path
from typing import NamedTuple

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag, unsupported
from rostra.cli.errors import Failed, UsageError
from rostra.cli.output import block, joined, note, say
from rostra.mesh.virtual import OUTBOUND_PORT

#: ssh, DNS, and the ports of Rostra and its sidecars.
LEFT_ALONE = ("22", "53", "8300-8301", "8500-8503", "8600", "21000-21255")
_UNIT = """[Unit]
Description=Rostra: redirects connections to a transparent proxy
After=nftables.service
PartOf=nftables.service
Before=network-pre.target
Wants=network-pre.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart={nft} -f {rules}

[Install]
WantedBy=multi-user.target
"""


class Redirect(NamedTuple):
    """Validated settings for redirecting traffic to a transparent proxy.

    If set, `users` and `service_port` restrict redirection to those users and that port. The fields that start with
    `other_` list the users, ports and networks that are never redirected.
    """

    outbound_port: int
    inbound_port: int
    service_port: int
    users: list[str]
    other_users: list[str]
    other_inbound: list[str]
    other_outbound: list[str]
    other_networks: list[str]


def ruleset(how: Redirect, trial_s: int) -> str:
    """Return the rules as one nft transaction.

    If `trial_s` is 0, the rules replace all of the proxy's rules. Otherwise they apply for `trial_s` seconds, and
    replace only earlier trial rules.
    """
    table = _table(how.outbound_port)
    of = f"inet {table}"
    lines = [] if trial_s else [_removal(table)]
    lines += [f"add table {of}", f"add set {of} trial {{ type inet_proto; flags timeout; }}"]
    for v in (4, 6):
        lines += [f"add set {of} plain{v} {{ type ipv{v}_addr; flags dynamic, timeout; timeout 1d; size 4096; }}"]
    for hook, rules in (("output", _outbound(how)), ("prerouting", _inbound(how))):
        lines += [f"add chain {of} {hook} {{ type nat hook {hook} priority -100; }}"]
        lines += [f"add chain {of} {state}_{hook}" for state in ("trial", "confirmed")]
        choice = f"meta l4proto @trial goto trial_{hook}", f"meta l4proto tcp goto confirmed_{hook}"
        for chain, its in ((hook, choice), (f"{'trial' if trial_s else 'confirmed'}_{hook}", rules)):
            lines += [f"flush chain {of} {chain}", *(f"add rule {of} {chain} {rule}" for rule in its)]
    if trial_s:
        lines += [f"flush set {of} trial", f"add element {of} trial {{ tcp timeout {trial_s}s }}"]
    return "\n".join([*lines, ""])


def _outbound(how: Redirect) -> Iterator[str]:
    yield "fib daddr type local return"
    yield from (f"meta skuid {user} return" for user in how.other_users)
    yield from (f"tcp dport {ports} return" for ports in how.other_outbound)
    yield from (f"ip{'6' * (':' in network)} daddr {network} return" for network in how.other_networks)
    # A virtual IP always stands for its service, so redirect all its ports.
    user_match = f"meta skuid {{ {', '.join(how.users)} }} " * bool(how.users)
    yield f"{user_match}ip daddr 240.0.0.0/4 meta l4proto tcp redirect to :{how.outbound_port}"
    yield f"{user_match}tcp dport != {{ {', '.join(LEFT_ALONE)} }} redirect to :{how.outbound_port}"


def _inbound(how: Redirect) -> Iterator[str]:
    yield "fib daddr type != local return"
    yield from (f"tcp dport {ports} return" for ports in (how.inbound_port, *how.other_inbound))
    yield (
        f"tcp dport != {how.service_port} return"
        if how.service_port
        else f"tcp dport {{ {', '.join(LEFT_ALONE)} }} return"
    )
    yield from ("update @plain4 { ip saddr }", "update @plain6 { ip6 saddr }")
    yield f"meta l4proto tcp redirect to :{how.inbound_port}"


def _table(outbound_port: int) -> str:
    return f"rostra_redirect_{outbound_port}"


def _removal(table: str) -> str:
    return f"add table inet {table}\ndelete table inet {table}"


def _run(call: Call) -> None:
    proxy = call.client.get(path("agent", "service", call["proxy-id"])) if call["proxy-id"] else {}
    settings = proxy.get("Proxy", {})
    port = (
        call["proxy-outbound-port"] or settings.get("TransparentProxy", {}).get("OutboundListenerPort") or OUTBOUND_PORT
    )
    table = _table(port)
    if call["status"]:
        return _status(call, table)
    if call["undo"]:
        return say(block(_removal(table))) if call["dry-run"] else _undo(call, table)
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
    _nft(call, "-f", "-", given=rules)
    if trial_s:
        return say(
            f"Traffic is redirected for {trial_s}s. Test a new connection, then repeat the command with"
            " -confirm to keep the rules."
        )
    _keep(call, table, rules)
    return say("Successfully applied traffic redirection rules")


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


def _files(call: Call, table: str) -> tuple[Path, Path, Path]:
    """Return the paths of the rules, the unit that loads them at boot, and the link that enables the unit."""
    units = Path(call["unit-dir"]).absolute()
    name = table.replace("_", "-")
    return units / f"{name}.nft", units / f"{name}.service", units / "multi-user.target.wants" / f"{name}.service"


def _keep(call: Call, table: str, rules: str) -> None:
    file, unit, link = _files(call, table)
    if call["netns"] or not unit.parent.is_dir():
        return note(
            "The rules last until their network namespace is deleted or the host reboots; -dry-run -confirm prints them"
        )
    try:
        file.write_text(rules)
        unit.write_text(_UNIT.format(nft=_program(), rules=file))
        link.parent.mkdir(exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(unit)
    except OSError as error:
        raise Failed(f"the rules are in force, but only until the next boot: {error}") from None


def _undo(call: Call, table: str) -> None:
    _nft(call, "-f", "-", given=_removal(table) + "\n")
    for file in () if call["netns"] else _files(call, table):
        file.unlink(missing_ok=True)
    say("Nothing is redirected")


def _program() -> str:
    if not (found := shutil.which("nft", path=os.pathsep.join([*os.get_exec_path(), "/usr/sbin"]))):
        raise Failed("nft was not found: install the nftables package")
    return found


def _nft(call: Call, *words: str, given: str = "") -> str:
    inside = ["nsenter", f"--net={call['netns']}"] if call["netns"] else []
    done = subprocess.run([*inside, _program(), *words], input=given, capture_output=True, text=True, timeout=60)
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
    Flag("proxy-uid", "User that Envoy runs as. Its connections are not redirected. Required unless -status or -undo."),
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
    Flag("confirm", "Keep the rules; with systemd and without -netns, also across reboots.", "switch"),
    Flag("unit-dir", "Directory for the systemd unit that loads the rules at boot.", default="/etc/systemd/system"),
    Flag("undo", "Remove the rules and the unit.", "switch"),
    Flag("status", "Show whether traffic is redirected, and who still connects without the mesh.", "switch"),
    FORMAT._replace(help="Output format of -status."),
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
    0,
    example="rostra connect redirect-traffic -proxy-id=web-sidecar-proxy -proxy-uid=60900\n"
    "rostra connect redirect-traffic -status",
)
