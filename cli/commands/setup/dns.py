"""`rostra dns setup|explain`: makes the host's resolver forward only the cluster's domain to the agent.

`RESOLVERS` has the configuration for each supported resolver. The Ansible role `rostra_dns` runs this command. Nothing
is written until the agent has responded. If applications cannot resolve a name after the change, the resolver's
previous configuration is restored.
"""

import ipaddress
import os
import re
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.commands.setup import trust_anchors
from rostra.cli.commands.troubleshooting import explain
from rostra.cli.errors import Failed, UsageError, failing
from rostra.cli.output import block, note, say
from rostra.wire.values.address import host_port, split_host_port

#: The timeout for a command to finish.
RUN_S = 60.0
#: The timeout for a restarted resolver to respond.
PROOF_S = 10.0
RESOLVED = "systemd-resolved"
_DOMAIN = re.compile(r"[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*")
_UNBOUND_INCLUDE = re.compile(r"""^\s*include(?:-toplevel)?:\s*["']?(?:/etc/unbound/)?([\w.]+)/\*""", re.MULTILINE)


class Resolver(NamedTuple):
    """The recipe for configuring one kind of DNS resolver.

    `file` is the path of the configuration file to write. The file starts with the template in the field `once`. The
    template in the field `each` is then repeated for every domain. `check` is the command that validates the file.
    `unit` is set if the file is a systemd unit of that name.
    """

    file: str
    once: str
    each: str
    check: tuple[str, ...] = ()
    unit: str = ""


#: By systemd unit. The first one that is running is chosen; systemd-resolved is last, as it often runs unused.
RESOLVERS = {
    "dnsmasq": Resolver(
        "/etc/dnsmasq.d/rostra.conf",
        "",
        "server=/{domain}/{host}#{port}\nrebind-domain-ok=/{domain}/\n",
        ("dnsmasq", "--test", "-C"),
    ),
    "unbound": Resolver(
        "/etc/unbound/unbound.conf.d/rostra.conf",
        # unbound blocks a server that keeps timing out until its entry in the infrastructure cache expires. With the
        # default of 15 minutes, names would stay unresolvable long after a stopped agent is back.
        "server:\n    do-not-query-localhost: no\n    infra-host-ttl: 5\n",
        'server:\n    domain-insecure: "{domain}"\n    private-domain: "{domain}"\n'
        'forward-zone:\n    name: "{domain}"\n    forward-addr: {host}@{port}\n',
        ("unbound-checkconf",),
    ),
    RESOLVED: Resolver("/etc/systemd/resolved.conf.d/rostra.conf", "[Resolve]\nDNS={address}\n", "Domains=~{domain}\n"),
}
#: For a systemd-resolved with other global DNS servers, to which it would also send the cluster's names. Only a network
#: link can have its own servers, and it needs an address whose scope is wider than the link.
RESOLVED_LINK = Resolver(
    "/etc/systemd/system/rostra-dns.service",
    """[Unit]
Description=Network link that sends queries for {domains} to the Rostra agent
After=systemd-resolved.service
PartOf=systemd-resolved.service

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=ip link add rostra-dns up type veth peer name rostra-dns-peer
ExecStart=ip link set rostra-dns-peer up
ExecStart=ip address add 169.254.86.0/32 dev rostra-dns scope site
ExecStart=resolvectl domain rostra-dns {domains}
ExecStart=resolvectl dnssec rostra-dns no
ExecStart=resolvectl dnsovertls rostra-dns no
ExecStart=resolvectl llmnr rostra-dns no
ExecStart=resolvectl dns rostra-dns {address}
ExecStopPost=-ip link delete rostra-dns

[Install]
WantedBy=systemd-resolved.service
""",
    "",
    unit="rostra-dns.service",
)


class Target(NamedTuple):
    """The agent's DNS address, and the domains to forward to it."""

    host: str
    port: int
    domains: Sequence[str]

    @property
    def address(self) -> str:
        return host_port(self.host, self.port)

    def text_for(self, resolver: str | Resolver) -> str:
        told = RESOLVERS[resolver] if isinstance(resolver, str) else resolver
        values = {"host": self.host, "port": self.port, "address": self.address}
        values["domains"] = " ".join(f"~{one}" for one in self.domains)
        parts = [told.once.format(**values), *(told.each.format(domain=one, **values) for one in self.domains)]
        return "# Written by rostra dns setup.\n" + "".join(parts)


class Host:
    """Access to this host: its files under `root`, its commands and its name resolution."""

    def __init__(self, root: str = "/") -> None:
        self.root = Path(root)

    def read(self, file: str) -> str | None:
        try:
            return (self.root / file[1:]).read_text(errors="replace")
        except FileNotFoundError:
            return None
        except OSError as e:
            raise Failed(f"{self.root / file[1:]} cannot be read: {e.strerror}") from None

    def write(self, file: str, text: str | None) -> None:
        """Write a file under `root`, or remove it if `text` is None. Raises Failed."""
        from rostra.runtime.storage.files import write_durably

        place = self.root / file[1:]
        if not Path(os.path.realpath(place.parent)).is_relative_to(os.path.realpath(self.root)):
            raise Failed(f"{place} was not written: a symbolic link points outside {self.root}")
        try:
            if text is None:
                place.unlink(missing_ok=True)
                return
            for parent in reversed(place.parents):
                if not parent.exists():
                    parent.mkdir()
                    parent.chmod(0o755)  # whatever the umask: the resolver is another user
            write_durably(place, text.encode(), mode=0o644)
        except OSError as e:
            hint = "; run it as root" if isinstance(e, PermissionError) else ""
            raise Failed(f"{place} cannot be written: {e.strerror}{hint}") from None

    def write_all(self, files: Mapping[str, str | None]) -> None:
        for file, text in files.items():
            if self.read(file) != text:
                self.write(file, text)

    def run(self, *argv: str) -> str:
        """Run a command and return its stdout. Raises Failed."""
        try:
            done = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=RUN_S)
        except (OSError, subprocess.TimeoutExpired) as e:
            raise Failed(f"{' '.join(argv)}: {getattr(e, 'strerror', 'it did not end')}") from None
        if done.returncode:
            raise Failed(f"{' '.join(argv)}: {' '.join((done.stderr or done.stdout).split())[:300] or 'it failed'}")
        return done.stdout

    def misses(self, domain: str) -> str:
        """Return why an application cannot resolve a name in the domain, or "" if it can."""
        from rostra.cli.doctor.host import resolver_problem

        return resolver_problem(domain)


def _setup(call: Call) -> None:
    target = _target(call)
    host = Host(call["root"] or "/")
    if call["root"] and not call["resolver"]:
        raise UsageError("-root needs -resolver, because the resolver of an image cannot be detected")
    with failing("Error setting up DNS"):
        name = call["resolver"] or choose(host)
        recipe = _located(host, name) if call["root"] else _recipe(host, name, target)
        file = recipe.file
        text = target.text_for(recipe)
        others = _other_files(host, recipe, target)
        is_changed = any(host.read(one) != content for one, content in {file: text, **others}.items())
        if call["apply"] and call["root"]:
            host.write_all({file: text, **others})
        elif call["apply"]:
            _ask_agent(target)
            is_changed = apply(host, name, target)
    if call.print_if_json({"Resolver": name, "File": file, "Text": text, "OtherFiles": others, "Changed": is_changed}):
        return
    for other, content in others.items():
        if not call["apply"]:
            note(f"With DNSSEC, {name} also needs {other}, which -apply writes:", *content.splitlines(), "")
        elif is_changed:
            say(f"Wrote {host.root / other[1:]}")
    if not call["apply"]:
        say(block(text.rstrip()))
        note(f"-apply writes this to {file} and restarts {name}" if is_changed else f"{file} already has this content")
    elif call["root"]:
        say(f"Wrote {host.root / file[1:]}; nothing was restarted or tested")
    else:
        say(f"Wrote {file} and restarted {name}" if is_changed else f"{file} is already up to date")
        say(f"Applications on this host can resolve names under {' and '.join(target.domains)}")


def _target(call: Call) -> Target:
    """Return the DNS address and domains from the flags. Missing values are read from the agent."""
    address = call["dns-addr"]
    domains = call["domain"]
    if not address or not domains:
        with failing("Error reading the agent's DNS settings (you can give -dns-addr and -domain instead)"):
            told = call.client.get(path("agent", "self"))["DebugConfig"]
        if not address and not told["DNSAddrs"]:
            raise Failed("DNS is disabled on the agent: set ports.dns")
        address = address or told["DNSAddrs"][0].partition("://")[2]
        domains = domains or [one for one in (told["DNSDomain"], told["DNSAltDomain"]) if one]
    host, port = split_host_port(address)
    try:
        ip = ipaddress.ip_address(host)
        if "%" in host or not 0 < int(port) < 65536:
            raise ValueError
    except ValueError:
        raise UsageError(f"-dns-addr: {address!r} is not an IP address with a port, such as 127.0.0.1:8600") from None
    domains = [one.lower().strip(".") for one in domains]
    for one in domains:
        if not _DOMAIN.fullmatch(one):
            raise UsageError(f"-domain: {one!r} is not a DNS domain")
    loopback = "::1" if ip.version == 6 else "127.0.0.1"
    return Target(loopback if ip.is_unspecified else str(ip), int(port), domains)


def _ask_agent(target: Target) -> None:
    from rostra.cli.doctor.host import agent_dns_problem

    for domain in target.domains:
        if why := agent_dns_problem(target.host, target.port, domain):
            raise Failed(f"no agent answers for {domain} at {target.address}: {why}; start it, or correct -dns-addr")


def choose(host: Host) -> str:
    """Return the name of the resolver that this host uses. Raises Failed."""
    if re.search(r"^\s*nameserver\s+127\.0\.0\.53\b", host.read("/etc/resolv.conf") or "", re.MULTILINE):
        return RESOLVED
    for name in RESOLVERS:
        if _runs(host, name):
            return name
    raise Failed(f"none of {', '.join(RESOLVERS)} is running: install and start one, and point /etc/resolv.conf at it")


def _runs(host: Host, name: str) -> bool:
    try:
        host.run("systemctl", "is-active", name)
    except Failed:
        return False
    return True


def apply(host: Host, name: str, target: Target, *, within_s: float = PROOF_S) -> bool:
    """Configure, restart and test a resolver. Return whether anything changed. On failure, restore its files."""
    resolver = _recipe(host, name, target)
    files: dict[str, str | None] = {resolver.file: target.text_for(resolver), **_other_files(host, resolver, target)}
    if resolver.unit:
        files[RESOLVERS[name].file] = None
    before = {file: host.read(file) for file in files}
    if not _runs(host, name):
        raise Failed(f"{name} is not running: start it, and point /etc/resolv.conf at it")
    if before == files and not any(map(host.misses, target.domains)):
        return False
    if name == RESOLVED and _is_resolved_bypassed(host):
        raise Failed(
            f"applications cannot use {name}, because its stub listener is disabled: write `[Resolve]` and"
            " `DNSStubListener=yes` to /etc/systemd/resolved.conf.d/stub-listener.conf, restart it, and link"
            " /etc/resolv.conf to /run/systemd/resolve/stub-resolv.conf; or use dnsmasq or unbound"
        )
    is_restarted = False
    try:
        host.write_all(files)
        if resolver.check:
            host.run(*resolver.check, str(host.root / resolver.file[1:]))
        if resolver.unit:
            host.run("systemctl", "enable", resolver.unit)
        is_restarted = True
        host.run("systemctl", "restart", name)
        if resolver.unit:
            host.run("systemctl", "start", resolver.unit)  # waits for it, and reports its failure
        _prove(host, name, target.domains, time.monotonic() + within_s)
    except BaseException as first:
        if resolver.unit and before[resolver.file] is None:
            with suppress(Failed):  # enabling it may be what has failed
                host.run("systemctl", "disable", "--now", resolver.unit)
        host.write_all(before)
        try:
            if resolver.unit:
                host.run("systemctl", "daemon-reload")
            if is_restarted and before != files:
                host.run("systemctl", "restart", name)
        except Failed as e:
            raise Failed(f"{first} Its file was restored, but {name} may be down now ({e})".lstrip()) from None
        raise
    return True


def _other_files(host: Host, resolver: Resolver, target: Target) -> dict[str, str]:
    """Return the further files that a recipe needs. The others turn DNSSEC off for the domains by themselves."""
    is_global = resolver is RESOLVERS[RESOLVED]
    return {trust_anchors.FILE: trust_anchors.anchors_for(host.root, target.domains)} if is_global else {}


def _is_resolved_bypassed(host: Host) -> bool:
    """Return whether systemd-resolved has no listener and the C library does not ask it, as on Amazon Linux 2023."""
    try:
        text = host.run("systemd-analyze", "cat-config", "systemd/resolved.conf")
    except Failed:
        return False  # the test after the restart decides
    settings = dict(re.findall(r"(?m)^\s*(\w+)[ \t]*=[ \t]*(\S*)", text))
    has_stub = settings.get("DNSStubListener", "yes").lower() not in ("no", "false", "off", "0")
    has_nss_module = re.search(r"(?m)^\s*hosts:[^#\n]*\bresolve\b", host.read("/etc/nsswitch.conf") or "")
    return not (has_stub or settings.get("DNSStubListenerExtra") or has_nss_module)


def _recipe(host: Host, name: str, target: Target) -> Resolver:
    """Return the recipe for a resolver. A systemd-resolved that has needed RESOLVED_LINK once keeps it."""
    if name != RESOLVED or not _runs(host, name):
        return _located(host, name)
    before = host.read(RESOLVERS[name].file) or ""
    listed = re.search(r"^Global:(.*)$", host.run("resolvectl", "dns"), re.MULTILINE)
    ours = {one.removesuffix(":53").strip("[]") for one in (target.address, *re.findall(r"(?m)^DNS=(\S+)", before))}
    has_others = any(one.strip("[]") not in ours for one in (listed[1].split() if listed else ()))
    return RESOLVED_LINK if has_others or host.read(RESOLVED_LINK.file) else RESOLVERS[name]


def _located(host: Host, name: str) -> Resolver:
    """Return the recipe for a resolver, with its file in the directory that this host's configuration includes."""
    resolver = RESOLVERS[name]
    if name != "unbound":
        return resolver
    included = _UNBOUND_INCLUDE.findall(host.read("/etc/unbound/unbound.conf") or "")
    if "conf.d" in included and "unbound.conf.d" not in included:
        return resolver._replace(file="/etc/unbound/conf.d/rostra.conf")
    return resolver


def _prove(host: Host, name: str, domains: Sequence[str], deadline: float) -> None:
    for domain in domains:
        while why := host.misses(domain):
            if time.monotonic() >= deadline:
                directory = Path(_located(host, name).file).parent
                raise Failed(
                    f"applications cannot resolve names under {domain} ({why}), so the change to {name} was undone:"
                    f" check that /etc/resolv.conf points at it, and that it reads {directory}"
                )
            time.sleep(0.2)


COMMANDS = {
    "explain": explain.COMMANDS["dns"].replace(
        usage="dns explain [options] NAME", example="rostra dns explain web.service.consul"
    ),
    "setup": Command(
        "dns setup [options]",
        "Configure this host's resolver to forward service names to the agent",
        _setup,
        (
            Flag("apply", "Write the file, restart the resolver, and test that a name resolves.", "switch"),
            Flag("dns-addr", "Address and port of the agent's DNS listener. Default: read from the agent."),
            Flag("domain", "DNS domain of the agent. Default: read from the agent.", "texts"),
            FORMAT,
            Flag("resolver", "Resolver to configure. Default: the one that is running.", values=tuple(RESOLVERS)),
            Flag(
                "root",
                "Write under this directory, for example to build an image. Nothing is restarted or tested."
                " Needs -resolver.",
            ),
        ),
        http_flags="agent",
        text="Without -apply, only prints the files. To undo the setup, delete them and restart the resolver.",
        example="rostra dns setup -apply",
    ),
}
