"""Hosts with a systemd of their own on this machine: systemd-nspawn containers in network namespaces on one bridge.

Each host is an overlay on one root tree, which mmdebstrap builds from this machine's own mirror. A host that is cut off
from power loses all its processes at once (`cut_power`); its disk stays. Nothing leaves the namespaces.
"""

import os
import shutil
import signal
import subprocess
import uuid
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.lab.builds import locked
from tests.support.processes import eventually
from tests.support.waiting import PATIENCE
from tests.tiers.results import add_cpu_time

PACKAGES = (
    "systemd,systemd-sysv,dbus,iproute2,python3,python3-venv,openssh-server,nftables,ca-certificates,procps,dnsutils"
)
NETWORK = "10.77.0"
CACHES = Path(__file__).with_name("caches")
_ROOTS = (Path("/sys/fs/cgroup/unified"), Path("/sys/fs/cgroup/systemd"), Path("/sys/fs/cgroup"))
#: Version 2 first: from there a host is frozen and killed.
CGROUPS = [root for root in _ROOTS if (root / "cgroup.procs").exists()][:2]


def why_not() -> str:
    """Return the prerequisite for such hosts that this machine lacks, or ""."""
    if os.geteuid():
        return "needs root"
    lacking = [
        name for name in ("systemd-nspawn", "mmdebstrap", "ip", "nsenter", "ssh-keygen") if not shutil.which(name)
    ]
    if lacking:
        return f"needs {', '.join(lacking)}"
    if CGROUPS:
        return ""
    return "needs cgroups"


def run(*words: str, stdin: str = "", timeout_s: float = 300.0) -> str:
    """Run a command and return its output. Raises AssertionError with the output if it fails."""
    done = subprocess.run(words, input=stdin, capture_output=True, text=True, timeout=timeout_s * PATIENCE, check=False)
    assert done.returncode == 0, f"{' '.join(words)}: exit status {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout


def root_tree(cache: Path, suite: str = "bookworm", packages: str = PACKAGES) -> Path:
    """A minimal Debian, built once."""
    tree = cache / suite
    with locked(tree):
        if tree.exists():
            return tree
        sources = Path("/etc/apt/sources.list.d/debian.sources").read_text()
        mirror = next(line.split()[1] for line in sources.splitlines() if line.startswith("URIs"))
        partial = cache / f"{suite}.partial"
        shutil.rmtree(partial, ignore_errors=True)
        no_docs = [f"--dpkgopt=path-exclude=/usr/share/{each}/*" for each in ("locale", "doc", "man")]
        include = ["--variant=minbase", f"--include={packages}"]
        run("mmdebstrap", "-q", *include, *no_docs, suite, str(partial), mirror, timeout_s=900)
        partial.rename(tree)
    return tree


@dataclass
class Host:
    """A machine as far as systemd and Ansible can tell."""

    name: str
    address: str
    directory: Path
    namespace: str
    #: Whether it may write the sysctls of its own network namespace.
    sets_sysctls: bool = False
    _container: subprocess.Popen[bytes] | None = None

    def boot(self) -> None:
        groups = [root / self.namespace for root in CGROUPS]
        for group in groups:
            group.mkdir(exist_ok=True)
        enter = "".join(f"echo $$ > {group}/cgroup.procs; " for group in groups)
        program = [
            *("systemd-nspawn", "-q", "-D", str(self.directory / "root"), "--boot", "--register=no", "--keep-unit"),
            *(f"--machine={self.name}", f"--network-namespace-path=/run/netns/{self.namespace}"),
            *("--capability=CAP_NET_ADMIN", "--resolv-conf=off", "--timezone=off", "--link-journal=no"),
            "--console=pipe",
            "--system-call-filter=pidfd_getfd",  # as on a real host, only the units restrict it
        ]
        with (self.directory / "console.log").open("ab") as log:
            self._container = subprocess.Popen(
                ["sh", "-c", f'{enter}exec "$@"', "sh", *program],
                env={
                    **os.environ,
                    "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1",
                    "SYSTEMD_NSPAWN_API_VFS_WRITABLE": "network" if self.sets_sysctls else "no",
                },
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        eventually(f"{self.name} has booted", self._has_booted, 30, every_s=0.05)

    def _has_booted(self) -> bool:
        return self.call("systemctl", "is-system-running").stdout.strip() in ("running", "degraded")

    def call(self, *words: str) -> subprocess.CompletedProcess[str]:
        """A program on this host, as root."""
        return subprocess.run(
            self._inside("-a", *words), capture_output=True, text=True, timeout=60 * PATIENCE, check=False
        )

    def _inside(self, *words: str) -> list[str]:
        """Of its namespaces those that the first words name."""
        leader = (CGROUPS[0] / self.namespace / "payload/init.scope/cgroup.procs").read_text().split()[0]
        return ["nsenter", "-t", leader, *words]

    def said(self, *words: str) -> str:
        done = self.call(*words)
        assert done.returncode == 0, f"{self.name}: {' '.join(words)}: {done.stdout}{done.stderr}"
        return done.stdout

    def install(self, *packages: str) -> None:
        """From this machine's mirror and through its network, for the host has no way out. Its systemd starts them."""
        (self.directory / "root/etc/resolv.conf").write_text(Path("/etc/resolv.conf").read_text())
        but_for_the_network = ("--mount", "--uts", "--ipc", "--pid", "--cgroup")
        for words in (("update",), ("install", "-y", "--no-install-recommends", *packages)):
            run(*self._inside(*but_for_the_network, "env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-qq", *words))

    def cpu_s(self) -> float:
        """Return the CPU time of all processes that the host has run."""
        _name, microseconds, *_ = (CGROUPS[0] / self.namespace / "cpu.stat").read_text().split()
        return int(microseconds) / 1e6

    def stand_still(self, still: bool) -> None:
        """Whether none of its processes runs, as on a virtual machine that is moved."""
        (CGROUPS[0] / self.namespace / "cgroup.freeze").write_text(str(int(still)))

    def reboot(self) -> None:
        """Cut the power and boot again. The network namespace stays, so clear its rules and reserved ports."""
        self.cut_power()
        clear = "nft flush ruleset; echo > /proc/sys/net/ipv4/ip_local_reserved_ports"
        run(*in_namespace(self.namespace, ["sh", "-ec", clear]))
        self.boot()

    def cut_power(self) -> None:
        group = CGROUPS[0] / self.namespace
        with suppress(FileNotFoundError):
            (group / "cgroup.kill").write_text("1")
        if self._container is not None:
            self._container.wait(20 * PATIENCE)
            self._container = None
        eventually(f"{self.name} is off", lambda: "populated 0" in (group / "cgroup.events").read_text(), 10)


@dataclass
class Lab:
    """One network. `close` leaves nothing of it."""

    directory: Path
    tree: Path
    hosts: dict[str, Host] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._prefix = f"rl{os.getpid()}"
        self.switch = f"{self._prefix}-sw"
        self.controller = f"{self._prefix}-ctl"
        run("ip", "netns", "add", self.switch)
        run("ip", "-n", self.switch, "link", "add", "br0", "type", "bridge")
        run("ip", "-n", self.switch, "link", "set", "br0", "up")
        self._wire(self.controller, 1)
        self.key = self.directory / "key"
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(self.key))

    def _wire(self, namespace: str, number: int) -> str:
        address = f"{NETWORK}.{number}"
        run("ip", "netns", "add", namespace)
        wire = ("link", "add", f"p{number}", "type", "veth", "peer", "name", "eth0", "netns", namespace)
        run("ip", "-n", self.switch, *wire)
        run("ip", "-n", self.switch, "link", "set", f"p{number}", "master", "br0", "up")
        run("ip", "-n", namespace, "addr", "add", f"{address}/24", "dev", "eth0")
        for link in ("lo", "eth0"):
            run("ip", "-n", namespace, "link", "set", link, "up")
        return address

    def add(self, name: str, tree: Path | None = None, *, sets_sysctls: bool = False) -> Host:
        directory = self.directory / name
        for each in ("upper", "work", "root"):
            (directory / each).mkdir(parents=True)
        number = len(self.hosts) + 11
        host = Host(name, f"{NETWORK}.{number}", directory, f"{self._prefix}-{name}", sets_sysctls)
        self._wire(host.namespace, number)
        self.hosts[name] = host
        self._install(host, tree or self.tree)
        return host

    def replace_disk(self, host: Host) -> None:
        """Boot a host that is off from a new, bare disk. Only its name and address stay."""
        run("umount", str(host.directory / "root"))
        for each in ("upper", "work"):
            shutil.rmtree(host.directory / each)
            (host.directory / each).mkdir()
        self._install(host, self.tree)

    def _install(self, host: Host, tree: Path) -> None:
        name = host.name
        directory = host.directory
        # `cut_power` loses no page of the cache, so a sync would only wait for this machine's disk.
        layers = f"lowerdir={tree},upperdir={directory}/upper,workdir={directory}/work,volatile"
        run("mount", "-t", "overlay", "overlay", "-o", layers, str(directory / "root"))
        root = directory / "root"
        (root / "etc/machine-id").write_text(uuid.uuid4().hex + "\n")
        (root / "etc/hostname").write_text(f"{name}\n")
        (root / "etc/resolv.conf").unlink(missing_ok=True)
        (root / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
        (root / "root/.ssh").mkdir(mode=0o700, exist_ok=True)
        (root / "root/.ssh/authorized_keys").write_text(self.key.with_suffix(".pub").read_text())
        host.boot()
        if tree == self.tree:  # on the other systems, Python stays as it is
            site_packages = root / "usr/lib/python3/dist-packages"
            shutil.copy(CACHES / "zip_bytecode.py", site_packages)
            (site_packages / "zip_bytecode.pth").write_text("import zip_bytecode\n")
            host.said("python3", "-c", "import zip_bytecode")  # or its bytecode would look like a play's file

    def close(self) -> None:
        for host in self.hosts.values():
            with suppress(OSError, subprocess.SubprocessError, AssertionError):
                host.cut_power()
                add_cpu_time(host.cpu_s())
            subprocess.run(["umount", str(host.directory / "root")], check=False)
            for root in CGROUPS:
                for group, _, _ in os.walk(root / host.namespace, topdown=False):
                    with suppress(OSError):
                        os.rmdir(group)
        for namespace in (*(host.namespace for host in self.hosts.values()), self.controller, self.switch):
            # A connection of ssh that waits for more work would keep the namespace.
            pids = subprocess.run(
                ["ip", "netns", "pids", namespace], capture_output=True, text=True, check=False
            ).stdout
            for pid in pids.split():
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            subprocess.run(["ip", "netns", "del", namespace], check=False)


def in_namespace(namespace: str, words: Sequence[str]) -> list[str]:
    return ["ip", "netns", "exec", namespace, *words]
