"""The changes to a host's network that a live migration makes as root, with `nft`, `ss` and systemd."""

import ipaddress
import os
import shutil
import socket
import struct
import subprocess
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from rostra.cli.errors import Failed
from rostra.cli.output import note
from rostra.runtime.migration.front import RELAY_NETWORK, Port
from rostra.wire.values.address import split_host_port
from rostra.wire.values.shell import shell_words

TABLE = "inet rostra_front"
RULES_FILE = Path("/etc/rostra-front.nft")
UNIT_FILE = Path("/etc/systemd/system/rostra-front.service")
COMMAND_S = 60.0
HOLD_S = 15
#: Without systemd, a connection to this socket stops `keep-redirect`. Like the rules, it is per network namespace.
KEEPER_SOCKET = "\0rostra-front"
_PROGRAM = (sys.executable, "-P", "-m", "rostra.cli.main")
_UNIT = """[Unit]
Description=Redirect Consul's ports to Rostra's agent
After=nftables.service firewalld.service
Before=consul.service rostra.service
StartLimitIntervalSec=0

[Service]
ExecStartPre={nft} -f {rules}
ExecStart={keeper}
Restart=always
RestartSec=1
OOMPolicy=continue

[Install]
WantedBy=multi-user.target consul.service
"""


def run(*words: str, stdin: str = "") -> str:
    try:
        done = subprocess.run(words, input=stdin, capture_output=True, text=True, timeout=COMMAND_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failed(f"cannot run {words[0]}: {error}") from None
    if done.returncode:
        raise Failed(f"{' '.join(words)} exited with status {done.returncode}: {done.stderr.strip()[:500]}")
    return done.stdout


def require_tools() -> None:
    for tool, package in (("nft", "nftables"), ("ss", "iproute2")):
        if shutil.which(tool) is None:
            raise Failed(f"{tool} is not in PATH: install {package}, and run this as root")
    try:
        run("nft", "--check", "-f", "-", stdin=rules([]))
    except Failed as error:
        raise Failed(f"cannot change nftables rules; run this as root ({error})") from None


def has_systemd() -> bool:
    """Return whether systemd runs, and its units would see this network namespace."""
    return Path("/run/systemd/system").is_dir() and Path("/proc/1/ns/net").samefile("/proc/thread-self/ns/net")


def rules(ports: Sequence[Port]) -> str:
    """Return the script that makes `ports` the only redirected ones.

    The chains stay even without ports. Without a NAT chain, the kernel would stop translating the
    connections that are still open.
    """
    lines = [f"add table {TABLE}"]
    for hook in ("prerouting", "output"):
        lines += [f"add chain {TABLE} {hook} {{ type nat hook {hook} priority -110; }}", f"flush chain {TABLE} {hook}"]
        rule = f"add rule {TABLE} {hook}"
        lines.append(f"{rule} ct state new ip saddr {RELAY_NETWORK} return")  # `ct` keeps connections tracked
        for protocol, host, of_consul, front in (port for port in ports if port.front):
            address = ipaddress.ip_address(host)
            family = "ip" if address.version == 4 else "ip6"
            local = f"meta nfproto ipv{address.version} fib daddr type local"
            match = f"{rule} {local if address.is_unspecified else f'{family} daddr {host}'}"
            # Only a SYN is matched, because older connections count as new if tracking has only just begun.
            lines.append(f"{match} tcp dport {of_consul} tcp flags syn dnat to :{front}")
            if protocol == "dns":
                lines.append(f"{match} udp dport {of_consul} dnat to :{front}")
    return "\n".join(lines) + "\n"


def redirect(ports: Sequence[Port]) -> None:
    """Redirect new connections to these ports and no others: now, after a flush and, with systemd, after each boot."""
    try:
        if has_systemd():
            _redirect_with_unit(ports)
        else:
            _redirect_with_process(ports)
    except OSError as error:
        raise Failed(f"cannot change the redirect or the process that keeps it: {error}") from None


def unit_command(*arguments: str) -> str:
    """Return the command line with which a systemd unit runs `rostra`."""
    is_installed = Path(sys.argv[0]).name == "rostra"  # that path outlasts an upgrade, unlike the interpreter's
    program = [os.path.abspath(sys.argv[0])] if is_installed else _PROGRAM
    return shell_words(*program, *arguments)


def _redirect_with_unit(ports: Sequence[Port]) -> None:
    if ports:
        keeper = unit_command(*_keeper_arguments(ports))
        RULES_FILE.write_text(rules(ports))
        UNIT_FILE.write_text(_UNIT.format(nft=shutil.which("nft"), rules=RULES_FILE, keeper=keeper))
        run("systemctl", "enable", UNIT_FILE.name)
        run("systemctl", "restart", UNIT_FILE.name)
        return
    if UNIT_FILE.exists():
        run("systemctl", "disable", "--now", UNIT_FILE.name)
        UNIT_FILE.unlink()
        RULES_FILE.unlink(missing_ok=True)
    run("nft", "-f", "-", stdin=rules([]))


def _redirect_with_process(ports: Sequence[Port]) -> None:
    with socket.socket(socket.AF_UNIX) as previous, suppress(ConnectionError):
        previous.settimeout(COMMAND_S)
        previous.connect(KEEPER_SOCKET)
        if is_own_user(previous):
            previous.recv(1)
    run("nft", "-f", "-", stdin=rules(ports))
    if ports:
        with socket.socket(socket.AF_UNIX) as control:
            control.bind(KEEPER_SOCKET)
            control.listen()
            words = [*_PROGRAM, *_keeper_arguments(ports)]
            silent = subprocess.DEVNULL
            subprocess.Popen(words, stdin=control.fileno(), stdout=silent, stderr=silent, start_new_session=True)


def _keeper_arguments(ports: Sequence[Port]) -> list[str]:
    return ["migrate", "keep-redirect", *(",".join(map(str, port)) for port in ports if port.front)]


def is_own_user(connection: socket.socket) -> bool:
    """Return whether the peer of a Unix socket has this process's user."""
    _, user, _ = struct.unpack("iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return bool(user == os.geteuid())


def remove_table(ports: Sequence[Port]) -> None:
    """Delete the table that `redirect([])` has left, unless connections to these front ports still need it."""
    redirected = " or ".join(f"sport = :{front}" for *_, front in ports if front)
    if not redirected:
        return
    if run("ss", "-Htn", "state", "established", redirected).strip():
        note(f"Note: the nftables table {TABLE} stays until a reboot, only for the connections that are open")
    else:
        run("nft", f"add table {TABLE}; delete table {TABLE}")


def listening(ports: Collection[int]) -> set[int]:
    """Return those of the TCP ports on which any process listens."""
    return {int(split_host_port(line.split()[3])[1]) for line in run("ss", "-Htln").splitlines()}.intersection(ports)


@contextmanager
def holding_connections(ports: Collection[int]) -> Iterator[None]:
    """Drop attempts to connect to these ports, which clients repeat, instead of refusing them.

    This ends after `HOLD_S` even if the command is killed.
    """
    table = f"inet rostra_hold_{min(ports)}"
    script = f"""add table {table}
        delete table {table}
        table {table} {{
            set ports {{ type inet_service; timeout {HOLD_S}s; elements = {{ {", ".join(map(str, ports))} }}; }}
            chain input {{ type filter hook input priority 0; tcp dport @ports tcp flags syn drop; }}
        }}
    """
    run("nft", "-f", "-", stdin=script)
    try:
        yield
    finally:
        run("nft", f"delete table {table}")
