"""Probes of the local host: files and disk, processes and ports, and name resolution.

Nothing is changed: the disk test writes to an unnamed file. Every probe may block, so each runs in its own thread.
"""

import errno
import math
import os
import pwd
import re
import socket
import ssl
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from rostra.agent.config import Config
from rostra.cli.doctor.facts import Certificate, Disk, File, Listener, Port, Process, User
from rostra.wire.values.address import host_port, is_own_address, parse_recursor

#: Files examined in a data directory. If one has a wrong owner, others usually do too.
FILES_MAX = 5000
CONFIG_BYTES_MAX = 1 << 20
SYNCS = 5
SYNCS_S = 1.0
DNS_S = 1.5
HANDSHAKE_S = 2.0
#: Files in the data directory that only the agent's user may read.
_KEYS = frozenset({"node.key", "acl-tokens.json", "founding.key", "auto-encrypt.json"})
#: Every agent resolves `HEX.addr.DOMAIN` to that address, whatever is registered and whichever token is used.
KNOWN_ADDRESS = "192.0.2.1"
_KNOWN_LABEL = socket.inet_aton(KNOWN_ADDRESS).hex() + ".addr."
_TYPE_A = 1
_TYPE_NS = 2
#: Files that tell a host's resolvers where to forward each domain.
_FORWARDERS = (
    *("/etc/systemd/resolved.conf", "/etc/systemd/resolved.conf.d/*", "/run/systemd/resolved.conf.d/*"),
    *("/etc/dnsmasq.conf", "/etc/dnsmasq.d/*", "/etc/unbound/unbound.conf", "/etc/unbound/unbound.conf.d/*"),
    *("/etc/unbound/conf.d/*", "/etc/systemd/system/rostra-dns.service"),
)
_LISTENS = "0A"
_IS_UDP = "07"


# -- files and disk ----------------------------------------------------------------------------------------------------


def owner(data_dir: str) -> User | None:
    """Return the owner of the data directory, or None if the directory cannot be examined."""
    try:
        about = os.stat(data_dir)
    except OSError:
        return None
    try:
        found = pwd.getpwuid(about.st_uid)
    except KeyError:
        return User(about.st_uid, f"user {about.st_uid}", frozenset({about.st_gid}))
    return User(found.pw_uid, found.pw_name, frozenset(os.getgrouplist(found.pw_name, found.pw_gid)))


def config_files(paths: Iterable[str], secrets: Iterable[str]) -> tuple[File, ...]:
    """Return the configuration files and directories. A file that contains any of `secrets` is marked as secret."""
    found = []
    hidden = [secret.encode() for secret in secrets if secret]
    for given in map(Path, paths):
        inside = sorted(given.iterdir()) if given.is_dir() else []
        for path in (given, *(one for one in inside if one.suffix in (".json", ".hcl") and one.is_file())):
            about = path.stat()
            text = b""
            if path.is_file():
                with path.open("rb") as file:
                    text = file.read(CONFIG_BYTES_MAX)
            is_secret = any(secret in text for secret in hidden)
            found.append(File(str(path), about.st_uid, about.st_gid, about.st_mode, is_secret))
    return tuple(found)


def data_files(data_dir: str) -> tuple[File, ...]:
    """Return the data directory and its contents, except Envoy's sockets, which may belong to another user."""
    return tuple(one for one in _walk(Path(data_dir)) if not Path(one.path).is_relative_to(Path(data_dir, "envoy")))


def _walk(directory: Path) -> Iterator[File]:
    count = 0
    for root, _, names in os.walk(directory):
        for path in (root, *(os.path.join(root, name) for name in names)):
            with suppress(FileNotFoundError):  # the agent may remove files meanwhile
                about = os.lstat(path)
                yield File(path, about.st_uid, about.st_gid, about.st_mode, is_key=os.path.basename(path) in _KEYS)
            count += 1
            if count >= FILES_MAX:
                return


def disk(data_dir: str) -> Disk:
    """Describe the file system of the data directory, or of its nearest existing parent."""
    place = Path(data_dir)
    while not place.exists():
        place = place.parent
    about = os.statvfs(place)
    free = about.f_bavail * about.f_frsize
    is_read_only = bool(about.f_flag & os.ST_RDONLY)
    free_files = about.f_favail if about.f_files else None
    return Disk(free, free_files, is_read_only)


def sync_s(data_dir: str) -> float | None:
    """Measure how many seconds the data directory's disk takes to sync a write.

    Return infinity after an I/O error. Return None after any other error, such as a missing permission, which other
    tests report.
    """
    try:
        return _sync_s(Path(data_dir))
    except OSError as error:
        return math.inf if error.errno == errno.EIO else None


def _sync_s(directory: Path) -> float:
    """Return the fastest of several syncs, because other programs may be using the disk."""
    took: list[float] = []
    began = time.monotonic()
    with tempfile.TemporaryFile(dir=directory) as file:
        while len(took) < SYNCS and time.monotonic() - began < SYNCS_S:
            file.write(os.urandom(4096))
            file.flush()
            at = time.monotonic()
            os.fdatasync(file.fileno())
            took.append(time.monotonic() - at)
    return min(took)


def certificate(path: str) -> Certificate | None:
    """Return the validity period of a PEM certificate, or None if the file is missing or invalid."""
    from cryptography import x509

    try:
        found = x509.load_pem_x509_certificate(Path(path).read_bytes())
    except OSError, ValueError:
        return None
    return Certificate(path, found.not_valid_before_utc.timestamp(), found.not_valid_after_utc.timestamp())


def served_certificates(config: Config) -> tuple[Certificate, ...]:
    """Return what the agent's TLS ports serve from a `cert_file`. Until a reload, that may differ from the file."""
    from cryptography import x509

    served = []
    for label, path, hosts, port in (
        ("HTTPS", config.https_cert_file, config.https_addrs, config.https_port),
        ("gRPC", config.grpc_cert_file, config.grpc_tls_addrs, config.grpc_tls_port),
    ):
        host = next((one for one in hosts if not one.startswith("unix://")), "")
        if path and host and port > 0:
            with suppress(OSError, ValueError):  # other tests report an agent that does not respond
                pem = ssl.get_server_certificate((_reached(host), port), timeout=HANDSHAKE_S)
                found = x509.load_pem_x509_certificate(pem.encode())
                period = found.not_valid_before_utc.timestamp(), found.not_valid_after_utc.timestamp()
                served.append(Certificate(f"the {label} certificate that the agent last loaded from {path}", *period))
    return tuple(served)


# -- processes, addresses and ports ------------------------------------------------------------------------------------


def read_small(path: Path) -> bytes:
    """Read up to 64 KiB of a file, without following a symbolic link.

    `rostra doctor` may run as root, and the agent's user could replace the file with a link to a file that only root
    may read.
    """
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        return file.read(64 << 10)


def holder(lock: Path) -> Process | None:
    """Return the running Rostra process that a lock file names, or None."""
    try:
        return process(int(read_small(lock).partition(b"\n")[0]))
    except OSError, ValueError:
        return None


#: The command line of Rostra under the name `consul`. Unlike that of the real Consul, it begins with an interpreter.
_AS_CONSUL = re.compile(rb"[^\0]*python[^\0/]*\0(-\w+\0)*([^\0]*/)?consul\0")


def process(pid: int) -> Process | None:
    """Describe a process. Return None if it is not running or is not Rostra."""
    try:
        command = Path(f"/proc/{pid}/cmdline").read_bytes()
        if b"rostra" not in command and not _AS_CONSUL.match(command):
            return None
        limits = Path(f"/proc/{pid}/limits").read_text("ascii")
    except OSError:
        return None
    found = re.search(r"^Max open files\s+(\d+|unlimited)", limits, re.MULTILINE)
    return Process(pid, int(found[1]) if found and found[1].isdigit() else 1 << 30)


#: The command line of Envoy, of the built-in proxy, or of the Rostra process that supervises them.
_PROXY_COMMAND = re.compile(rb"^envoy\0|\0rostra(\.[a-z_.]+)?\0|/(rostra|consul)\0")


def foreign_program(pid: int) -> str:
    """Return the program name of process `pid`, if that process is neither a proxy nor Rostra. Return "" otherwise, or
    if the process cannot be inspected.
    """
    with suppress(OSError):
        if (command := Path(f"/proc/{pid}/cmdline").read_bytes()) and not _PROXY_COMMAND.search(command):
            return Path(f"/proc/{pid}/comm").read_text(errors="replace").strip()
    return ""


def foreign_addresses(config: Config) -> tuple[str, ...]:
    """Return the configured listen addresses that this host does not have."""
    wanted = (config.bind_addr, *config.http_addrs, *config.dns_addrs, *config.https_addrs)
    return tuple(host for host in dict.fromkeys(wanted) if not host.startswith("unix://") and not is_own_address(host))


def http_address(config: Config) -> str:
    """Return the URL at which this host reaches its agent, or "" if the agent serves no plain HTTP."""
    for host in config.http_addrs:
        if host.startswith("unix://"):
            return host
        if config.http_port > 0:
            return f"http://{host_port(_reached(host), config.http_port)}"
    return ""


def _reached(host: str) -> str:
    """Replace a wildcard listen address with the loopback address."""
    return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)


def ports(config: Config) -> tuple[Port, ...]:
    """Return all ports that the agent and the server are configured to listen on."""
    wanted = [("HTTP", "ports.http", "tcp", host, config.http_port) for host in config.http_addrs]
    wanted += [("HTTPS", "ports.https", "tcp", host, config.https_port) for host in config.https_addrs]
    wanted += [("gRPC", "ports.grpc", "tcp", host, config.grpc_port) for host in config.grpc_addrs if not config.dev]
    wanted += [("gRPC", "ports.grpc_tls", "tcp", host, config.grpc_tls_port) for host in config.grpc_tls_addrs]
    wanted += [("DNS", "ports.dns", each, host, config.dns_port) for host in config.dns_addrs for each in _BOTH]
    if not config.dev:
        wanted += [
            ("join and probe port", "ports.serf_lan", "tcp", config.join_addr or config.bind_addr, config.join_port)
        ]
        if config.server:
            wanted += [("server", "ports.server", "tcp", config.bind_addr, config.server_port)]
    return tuple(Port(*one) for one in wanted if one[4] > 0 and not one[3].startswith("unix://"))


_BOTH = ("tcp", "udp")


def listeners(numbers: Iterable[int]) -> tuple[Listener, ...]:
    """Return the sockets that listen on these ports on this host, with their processes."""
    found: dict[str, tuple[str, str, int]] = {}
    wanted = set(numbers)
    for protocol, state in (("tcp", _LISTENS), ("udp", _IS_UDP)):
        for family in ("", "6"):
            with suppress(FileNotFoundError), open(f"/proc/net/{protocol}{family}", encoding="ascii") as lines:
                for line in list(lines)[1:]:
                    fields = line.split()
                    host, _, number = fields[1].partition(":")
                    if fields[3] == state and int(number, 16) in wanted:
                        found[fields[9]] = (protocol, _address(host), int(number, 16))
    owners = _owners({f"socket:[{inode}]" for inode in found})
    return tuple(Listener(*found[i], *owners.get(f"socket:[{i}]", (0, ""))) for i in found)


def _address(digits: str) -> str:
    """Decode an address from /proc/net, which is in hex, as little-endian words of four bytes."""
    packed = b"".join(bytes.fromhex(digits[at : at + 8])[::-1] for at in range(0, len(digits), 8))
    return socket.inet_ntop(socket.AF_INET6 if len(packed) == 16 else socket.AF_INET, packed)


def _owners(sockets: set[str]) -> dict[str, tuple[int, str]]:
    """Return the pid and program name for each socket whose process this user may inspect."""
    found: dict[str, tuple[int, str]] = {}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):  # the process has exited, or belongs to another user
            for fd in os.scandir(f"/proc/{pid}/fd"):
                with suppress(OSError):
                    if (where := os.readlink(fd.path)) in sockets:
                        found[where] = (int(pid), Path(f"/proc/{pid}/comm").read_text().strip())
    return found


# -- DNS ---------------------------------------------------------------------------------------------------------------


def ask_agent_dns(config: Config) -> dict[str, str]:
    """Send a UDP test query to each DNS address of the agent. Return the error by address, "" for success."""
    hosts = map(_reached, config.dns_addrs if config.dns_port > 0 else ())
    return {host_port(host, config.dns_port): agent_dns_problem(host, config.dns_port, config.domain) for host in hosts}


def agent_dns_problem(host: str, port: int, domain: str) -> str:
    reply = _ask(host, port, _KNOWN_LABEL + domain, _TYPE_A)
    if isinstance(reply, str):
        return reply
    return "" if socket.inet_aton(KNOWN_ADDRESS) in reply else "another program responds on that port"


def resolver_problem(domain: str) -> str:
    """Resolve the test name as an application would. Return the error, or ""."""
    os.environ.setdefault("RES_OPTIONS", "timeout:1 attempts:2")  # else it may take ten seconds
    try:
        answers = {str(where[0]) for *_, where in socket.getaddrinfo(f"{_KNOWN_LABEL}{domain}.", None, socket.AF_INET)}
    except OSError as e:
        return (e.strerror or str(e)).lower()
    return "" if answers == {KNOWN_ADDRESS} else f"it returns {', '.join(answers)}"


def ask_resolver(config: Config) -> str | None:
    """Test whether this host's resolver can resolve names in the cluster's DNS domain.

    Return "" if it can, and otherwise the error. Return None instead of an error if the host is not set up to resolve
    that domain.
    """
    why = resolver_problem(config.domain)
    if not why:
        return ""
    if not resolver_should_work(config):
        return None
    return f"this host's resolver cannot resolve names under {config.domain}: {why}"


def resolver_should_work(config: Config) -> bool:
    """Return whether this host is set up to resolve the cluster's names through its own resolver."""
    return config.dns_port == 53 or _is_forwarded(config.domain)


def _is_forwarded(domain: str) -> bool:
    """Return whether a resolver's configuration file on this host mentions the domain."""
    named = re.compile(rf"^[^#;\n]*\b{re.escape(domain)}\b", re.MULTILINE)
    for pattern in _FORWARDERS:
        for path in Path("/").glob(pattern[1:]):
            with suppress(OSError):
                if named.search(path.read_text(errors="replace")):
                    return True
    return False


def ask_recursors(config: Config) -> dict[str, str]:
    """Query each recursor for the root's name servers. Return the error by recursor, "" for success."""
    found = {}
    for recursor in config.recursors:
        reply = _ask(*parse_recursor(recursor), ".", _TYPE_NS)
        found[recursor] = reply if isinstance(reply, str) else ""
    return found


def _ask(host: str, port: int, name: str, kind: int) -> bytes | str:
    """Send a DNS query over UDP. Return the reply as bytes, or the error as text."""
    question = b"".join(bytes([len(label)]) + label.encode() for label in name.split(".") if label) + b"\0"
    query = os.urandom(2) + bytes([1, 0, 0, 1, 0, 0, 0, 0, 0, 0]) + question + bytes([0, kind, 0, 1])
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as asking:
        asking.settimeout(DNS_S)
        try:
            asking.connect((host, port))
            for _ in range(2):  # a datagram may be lost
                asking.send(query)
                with suppress(TimeoutError):
                    while (reply := asking.recv(4096))[:2] != query[:2]:
                        pass
                    return reply
        except OSError as e:
            return (e.strerror or str(e)).lower()
    return "no response"
