"""Build the Containerfile with podman on a local Debian base, and run the image in a network namespace of its own."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.lab.hosts import root_tree, run
from tests.support.processes import REPO, eventually

PROGRAMS = ("podman", "crun", "mmdebstrap", "unshare", "nsenter", "ip", "curl", "dig")
LACKING = [name for name in PROGRAMS if not shutil.which(name)]
pytestmark = [
    pytest.mark.long,
    pytest.mark.e2e,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
    pytest.mark.skipif(bool(LACKING), reason=f"needs {', '.join(LACKING)}"),
]

#: Holds the namespaces. crun needs cgroups of version 2, which some machines have beside the others.
HOLDER = """
[ ! -d /sys/fs/cgroup/unified ] || mount --bind /sys/fs/cgroup/unified /sys/fs/cgroup
ip link set lo up
ip link add eth0 type veth peer name peer0
ip address add 10.77.9.2/24 dev eth0
ip link set eth0 up
ip link set peer0 up
echo ready
cat
"""
#: The image for the build is the base, with the Python of these tests and this machine's CAs.
BUILDER_VOLUMES = (f"--volume={sys.base_prefix}:/mnt:ro", "--volume=/etc/ssl/certs:/media:ro")
BUILDER = (
    "PATH=/mnt/bin:/usr/bin:/bin",
    "LD_LIBRARY_PATH=/mnt/lib",
    "SSL_CERT_FILE=/media/ca-certificates.crt",
    "PIP_CERT=/media/ca-certificates.crt",
)
LIMITS = ("--ulimit=nofile=4096:4096", "--ulimit=nproc=4096:4096")
RUN = ("run", "--network=host", "--cgroups=disabled", *LIMITS)


@dataclass
class Host:
    """Namespaces without a route out, and a private store for podman."""

    pid: int
    directory: Path

    def command(self, *words: str) -> list[str]:
        return ["nsenter", f"--target={self.pid}", "--mount", "--net", *words]

    def podman_command(self, *words: str) -> list[str]:
        places = [f"--{name}={self.directory / name}" for name in ("root", "runroot", "tmpdir")]
        return self.command("podman", *places, "--cgroup-manager=cgroupfs", "--events-backend=none", *words)

    def podman(self, *words: str, stdin: str = "") -> str:
        return run(*self.podman_command(*words), stdin=stdin, timeout_s=900).strip()

    def output(self, *words: str) -> str:
        """Return the output of a command that may fail."""
        return subprocess.run(self.command(*words), capture_output=True, text=True, timeout=60, check=False).stdout

    def refusal(self, *words: str) -> str:
        """Return the error of a container that must not start."""
        command = self.podman_command(*RUN, "--rm", *words)
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 1, done
        return done.stderr

    def stop(self, name: str) -> int:
        """Send SIGTERM to a container, and return its exit status."""
        self.podman("stop", "--time=30", name)
        return int(self.podman("wait", name))


@pytest.fixture(scope="module")
def directory() -> Iterator[Path]:
    """A directory with a shorter path than pytest's, because podman allows only 50 characters."""
    with tempfile.TemporaryDirectory(prefix="rostra-image-") as name:
        yield Path(name)


@pytest.fixture(scope="module")
def host_with_image(directory: Path) -> Iterator[Host]:
    # Like the default base, it has neither Python nor CAs.
    tree = root_tree(Path(os.environ.get("ROSTRA_LAB", REPO / "build/lab")) / "image", "trixie", packages="apt")
    run("tar", "-C", str(tree), "-cf", f"{directory}/base.tar", ".")
    command = ["unshare", "--mount", "--net", "sh", "-ec", HOLDER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"ready\n"
        host = Host(holder.pid, directory)
        host.podman("import", f"{directory}/base.tar", "localhost/base")
        host.podman("import", *(f"--change=ENV {one}" for one in BUILDER), f"{directory}/base.tar", "localhost/builder")
        images = ["--build-arg=BASE=localhost/base", "--build-arg=BUILDER=localhost/builder"]
        options = ["--isolation=chroot", "--layers=false", "--build-arg=CLOUDS=aws", *images, *LIMITS, *BUILDER_VOLUMES]
        build = host.podman_command("build", *options, "--tag=rostra", str(REPO))
        build.remove("--net")  # the build downloads packages
        run(*build, timeout_s=900)
        yield host


@pytest.fixture
def host(host_with_image: Host) -> Iterator[Host]:
    yield host_with_image
    for name in host_with_image.podman("ps", "--all", "--quiet").split():
        subprocess.run(host_with_image.podman_command("logs", "--tail=30", name), check=False)
        host_with_image.podman("rm", "--force", name)


def test_default_command_runs_a_development_agent_without_root(host: Host) -> None:
    host.podman(*RUN, "--detach", "--name=dev", "rostra")
    eventually("it has a leader", lambda: "8300" in host.output("curl", "-s", "127.0.0.2:8500/v1/status/leader"), 30, 1)
    pid = host.podman("inspect", "--format={{.State.Pid}}", "dev")
    assert "Uid:\t100\t100" in Path(f"/proc/{pid}/status").read_text()
    assert host.stop("dev") == 0


def test_image_runs_on_its_own_python(host: Host) -> None:
    host.podman(*RUN, "--detach", "--name=dev", "rostra")
    eventually("it has a leader", lambda: "8300" in host.output("curl", "-s", "127.0.0.2:8500/v1/status/leader"), 30, 1)
    pid = host.podman("inspect", "--format={{.State.Pid}}", "dev")
    (agent,) = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    assert Path(f"/proc/{agent}/comm").read_text() == "consul\n"
    assert str(Path(f"/proc/{agent}/exe").readlink()).endswith("/opt/rostra/bin/python")


def test_image_has_cas_and_the_requested_sdk(host: Host) -> None:
    host.podman(*RUN, "--rm", "rostra", "test", "-s", "/etc/ssl/certs/ca-certificates.crt")
    host.podman(*RUN, "--rm", "rostra", "python", "-c", "import boto3")


@pytest.mark.parametrize("words", ["--env=CONSUL_BIND_INTERFACE=eth0 rostra", "rostra agent -dev -bind=0.0.0.0"])
def test_development_agent_on_a_network_passes_the_usual_health_checks(host: Host, tmp_path: Path, words: str) -> None:
    host.podman(*RUN, "--detach", "--name=dev", f"--volume={tmp_path}:/consul/data", *words.split())
    url = "http://localhost:8500/v1/status/leader"
    eventually("it has a leader", lambda: "10.77.9.2" in host.podman(*RUN, "--rm", "rostra", "curl", "-f", url), 30, 1)
    assert "10.77.9.2" in host.podman(*RUN, "--rm", "rostra", "wget", "-qO-", url)
    assert "10.77.9.2" in host.podman(*RUN, "--rm", "rostra", "watch", "-type=nodes")
    assert "alive" in host.podman(*RUN, "--rm", "--entrypoint=docker-entrypoint.sh", "rostra", "/bin/consul", "members")


def test_server_takes_over_a_bind_mount_and_survives_recreation_with_fs_group(host: Host, tmp_path: Path) -> None:
    server = [f"--volume={tmp_path}:/consul/data", "rostra", "agent", "-server", "-bootstrap-expect=1"]
    url = "127.0.0.1:8500/v1/kv/a?raw"
    host.podman(*RUN, "--detach", "--name=one", "--hostname=one", "--user=0", "--env=CONSUL_UID=100", *server)
    eventually("it takes a write", lambda: "true" in host.output("curl", "-s", "-XPUT", "-dkept", url), 30, 1)
    assert (tmp_path / "tls/node.key").stat().st_uid == 100
    assert host.stop("one") == 0

    run("chgrp", "-R", "2000", str(tmp_path))
    run("chmod", "-R", "g+rwX", str(tmp_path))
    host.podman(*RUN, "--detach", "--name=two", "--hostname=two", "--group-add=2000", *server)
    eventually("the data is kept", lambda: host.output("curl", "-s", url) == "kept", 30, 1)
    assert (tmp_path / "founding.key").stat().st_mode & 0o777 == 0o600


def test_cluster_resolves_names_enforces_intentions_and_keeps_its_data(host: Host) -> None:
    server = ["--volume=s1-config:/consul/config", "--volume=s1-data:/consul/data"]
    client = ["--volume=c1-config:/consul/config", "--volume=c1-data:/consul/data"]
    printed = host.podman(*RUN, "--rm", *server, "rostra", "init", "-node=s1", "-bind=127.0.0.11", "-client=127.0.0.11")
    token, join_token = [line.strip() for line in printed.splitlines() if line.startswith("    ")]

    def request(url: str, *options: str) -> str:
        return host.output("curl", "-sf", "-m10", "-H", f"X-Consul-Token: {token}", *options, url)

    def rostra(*words: str) -> None:
        host.podman(*RUN, "--rm", f"--env=CONSUL_HTTP_TOKEN={token}", "rostra", *words)

    host.podman(*RUN, "--detach", "--name=s1", *server, "rostra", "agent")
    entry = json.dumps({"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
    eventually("the server takes a write", lambda: request("127.0.0.11:8500/v1/config", "-XPUT", "-d", entry), 30, 1)

    join = ["init", "-node=c1", "-bind=127.0.0.21", "-client=127.0.0.21", "-join=-"]
    host.podman(*RUN, "--rm", "--interactive", *client, "rostra", *join, stdin=join_token)
    upstreams = [{"destination_name": "api", "local_bind_port": 9191}]
    services = [  # the agent's own HTTP API serves as the application
        {"name": "api", "port": 8500, "token": token, "connect": {"sidecar_service": {}}},
        {
            "name": "web",
            "port": 8500,
            "token": token,
            "connect": {"sidecar_service": {"proxy": {"upstreams": upstreams}}},
        },
    ]
    variables = [
        f"--env=CONSUL_LOCAL_CONFIG={json.dumps({'services': services})}",
        "--env=CONSUL_BIND_INTERFACE=lo",
        "--env=CONSUL_CLIENT_INTERFACE=lo",
    ]
    host.podman(*RUN, "--detach", "--name=c1", *client, *variables, "rostra", "consul", "agent")
    lookup = ["dig", "+short", "@127.0.0.1", "-p", "8600", "api.service.consul"]
    eventually("DNS has the interface's address", lambda: host.output(*lookup) == "127.0.0.1\n", 30, 1)

    def call() -> str:
        return host.output("curl", "-si", "-m10", "127.0.0.1:9191/v1/status/leader")

    rostra("intention", "create", "web", "api")
    eventually("the call passes", lambda: "127.0.0.11:8300" in call(), 30, 1)
    rostra("intention", "create", "-replace", "-deny", "web", "api")
    eventually("Envoy stops the call", lambda: "x-rostra-reason" in call(), 30, 1)

    assert host.stop("c1") == 0
    assert host.stop("s1") == 0
    host.podman(*RUN, "--detach", "--name=s1-again", *server, "rostra", "agent")
    eventually("the data is kept", lambda: "deny" in request("127.0.0.11:8500/v1/connect/intentions"), 30, 1)


@pytest.mark.parametrize(("owner", "mode"), [(0, "rw"), (100, "ro")])
def test_unwritable_data_directory_is_refused(host: Host, tmp_path: Path, owner: int, mode: str) -> None:
    os.chown(tmp_path, owner, 0)
    error = host.refusal(f"--volume={tmp_path}:/consul/data:{mode}", "rostra", "agent")
    assert "cannot write to /consul/data" in error
    assert "chown -R 100:1000" in error


@pytest.mark.parametrize(
    ("place", "words"),
    [
        ("/consul/data", "rostra agent"),
        ("/consul/data", "rostra init"),
        ("/old", "--env=CONSUL_DATA_DIR=/old rostra agent"),
        ("/old", "rostra consul agent -data-dir /old"),
    ],
)
def test_data_of_consul_is_refused_and_left_unchanged(host: Host, tmp_path: Path, place: str, words: str) -> None:
    (tmp_path / "serf").mkdir()
    os.chown(tmp_path, 100, 1000)
    error = host.refusal(f"--volume={tmp_path}:{place}", *words.split())
    assert f"{place} holds Consul's data" in error
    assert "Mount an empty volume" in error
    assert os.listdir(tmp_path) == ["serf"]


def test_unknown_interface_is_refused(host: Host) -> None:
    assert "matches no address" in host.refusal("--env=CONSUL_BIND_INTERFACE=eth9", "rostra")
