"""The archive of `make wheelhouse` runs on hosts without Python. Agents and cloud SDKs have only loopback."""

import json
import platform
import shlex
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest

from tests.lab import hosts
from tests.support.lab.builds import built, locked
from tests.support.lab.collection import TREES
from tests.support.processes import REPO, eventually

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(1800), pytest.mark.usefixtures("lab")]

PYTHON = "/opt/rostra/bin/python"
PROBE = "tests/lab/bundle_probe.py"
#: The bundle's Python does not search a script's directory for modules.
DEMO = "import sys; sys.path.append('/repo/deploy/local'); import demo; sys.exit(demo.main())"
#: Arguments: the root file system, a scratch directory, the bundle, the repository, and a command with its variables.
ENTER = """
tree=$1 root=$2/root upper=$2/upper work=$2/work bundle=$3 repo=$4; shift 4
mkdir $root $upper $work
mount -t overlay overlay -o lowerdir=$tree,upperdir=$upper,workdir=$work $root
mkdir -p $root/opt/rostra $root/repo $root/proc $root/dev $root/tmp
chmod 1777 $root/tmp
mount --bind -o ro $bundle $root/opt/rostra
mount --bind -o ro $repo $root/repo
mount -t proc proc $root/proc
mount --rbind /dev $root/dev
ip link set lo up
unshare=$(command -v unshare)
env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin ROSTRA_REQUIRE_ENVOY=$NEEDS_ENVOY $unshare --root=$root --wd=/tmp "$@"
"""
ALONE = ("unshare", "--mount", "--net", "--pid", "--fork", "--kill-child")


def unpacked(archive: Path, root: Path) -> Path:
    with tarfile.open(archive) as tar:
        tar.extractall(root)
    return root


@pytest.fixture(scope="module")
def bundle(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpacked(built("wheelhouse", "ENVOY=1"), tmp_path_factory.mktemp("bundle") / "rostra")


def bare_debian(suite: str) -> Path:
    tree = hosts.root_tree(TREES / "bare", suite, "ca-certificates")
    assert list(tree.glob("usr/bin/python*")) == []
    return tree


def run_in(tree: Path, scratch: Path, bundle: Path, *command: str, needs_envoy: bool = False) -> str:
    """Run a command in a copy of a root file system, with the bundle in /opt/rostra and an empty environment."""
    places = map(str, (tree, scratch, bundle, REPO))
    envoy = f"NEEDS_ENVOY={'1' if needs_envoy else ''}"
    return hosts.run("env", envoy, *ALONE, "sh", "-ec", ENTER, "sh", *places, *command, timeout_s=900)


@pytest.mark.parametrize("suite", ["bullseye", "bookworm", "trixie"])
def test_demo_passes_on_a_debian_without_python(suite: str, bundle: Path, tmp_path: Path) -> None:
    run_in(bare_debian(suite), tmp_path, bundle, PYTHON, "-c", DEMO, needs_envoy=True)


def test_demo_passes_on_the_oldest_glibc(tmp_path: Path) -> None:
    """The libraries are those of RHEL 8, which cannot run Envoy. There is no shell."""
    environment, tree = TREES / "glibc-2.28", tmp_path / "tree"
    subdir = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}[platform.machine()]
    with locked(environment):
        if not (environment / "lib/libstdc++.so.6").exists():
            packages = f"sysroot_{subdir}=2.28", "libstdcxx-ng=8", "libgcc-ng=8"
            hosts.run("micromamba", "create", "-qy", "-p", str(environment), "-c", "conda-forge", *packages)
    (sysroot,) = environment.glob("*-conda-linux-gnu/sysroot")
    shutil.copytree(sysroot, tree, symlinks=True)
    for name in ("libstdc++.so.6", "libgcc_s.so.1"):
        shutil.copy(environment / "lib" / name, tree / "lib64")
    bundle = unpacked(built("wheelhouse"), tmp_path / "rostra")
    launcher = bundle / "bin/rostra"
    launcher.write_text(f"#!{PYTHON}\n" + launcher.read_text().partition("\n")[2])
    on_old_glibc = "import os; assert os.confstr('CS_GNU_LIBC_VERSION') == 'glibc 2.28'; "

    run_in(tree, tmp_path, bundle, PYTHON, "-c", on_old_glibc + DEMO)


def test_https_check_trusts_only_the_cas_of_the_host(bundle: Path, tmp_path: Path) -> None:
    checks = json.loads(run_in(bare_debian("bookworm"), tmp_path, bundle, PYTHON, f"/repo/{PROBE}", "https"))

    assert checks["trusted"][0] == "passing", checks
    assert checks["other"][0] == "critical", checks
    assert "certificate" in checks["other"][1].lower()


def test_arm64_bundle_starts_an_agent_under_qemu(tmp_path: Path) -> None:
    bundle = unpacked(built("wheelhouse", "ARCH=aarch64"), tmp_path / "rostra")
    # In a user namespace, the emulator is registered only for these processes. That needs Linux 6.7.
    script = f"""
        cd {shlex.quote(str(tmp_path))}
        ip link set lo up
        mkdir binfmt
        mount -t binfmt_misc binfmt binfmt
        cat /usr/lib/binfmt.d/qemu-aarch64.conf >binfmt/register
        QEMU_LD_PREFIX=/usr/aarch64-linux-gnu "$@"
    """
    command = str(bundle / "bin/python"), str(REPO / PROBE), "agent"

    found = json.loads(
        hosts.run(*ALONE, "--map-root-user", "--mount-proc", "sh", "-ec", script, "sh", *command, timeout_s=900)
    )

    assert found == {"key": "written", "machine": "aarch64"}


def test_each_cloud_addon_imports_without_the_others(tmp_path: Path) -> None:
    bundle = unpacked(built("wheelhouse", "CLOUDS=aws azure gce"), tmp_path / "rostra")
    spare = (bundle / "addons").rename(tmp_path / "spare")
    (bundle / "addons").mkdir()
    programs = {
        "aws": "import boto3; boto3.client('ec2', 'eu-west-1', aws_access_key_id='a', aws_secret_access_key='b')",
        "azure": "import azure.identity, azure.mgmt.network",
        "gce": "import google.auth, google.protobuf, googleapiclient.discovery",
    }
    for name, program in programs.items():
        command = "unshare", "--net", str(bundle / "bin/python"), "-c", program
        assert "ModuleNotFoundError" in subprocess.run(command, capture_output=True, text=True).stderr
        (spare / name).rename(bundle / "addons" / name)
        hosts.run(*command)
        (bundle / "addons" / name).rename(spare / name)


def test_every_file_of_the_package_is_bundled_with_its_bytecode(bundle: Path) -> None:
    (package,) = bundle.glob("lib/*/site-packages/rostra")
    directories = [path.name for path in (REPO / "src/rostra").iterdir() if path.is_symlink()]
    tracked = hosts.run("git", "-C", str(REPO), "ls-files", *directories).splitlines()

    assert [name for name in tracked if not (package / name).exists()] == []
    assert [file for file in bundle.rglob("*.py") if not any(file.parent.glob(f"__pycache__/{file.stem}.*.pyc"))] == []


def test_every_native_module_loads(bundle: Path) -> None:
    load = "import ctypes, sys; [ctypes.CDLL(file) for file in sys.argv[1:]]"
    hosts.run(str(bundle / "bin/python"), "-c", load, *map(str, bundle.rglob("*.so")))


def test_no_code_is_loaded_from_the_environment_or_the_working_directory(bundle: Path, tmp_path: Path) -> None:
    (series,) = (path.name for path in bundle.glob("lib/python3.*"))
    for directory in (tmp_path, tmp_path / f".local/lib/{series}/site-packages"):
        directory.mkdir(parents=True, exist_ok=True)
        for module in ("sitecustomize", "usercustomize", "rostra"):
            (directory / f"{module}.py").write_text("import os; os._exit(99)")
    (tmp_path / "link").symlink_to(bundle / "bin/rostra")
    variables = [f"{name}={tmp_path}" for name in ("HOME", "PYTHONPATH", "PYTHONHOME")]

    for program in ([str(tmp_path / "link")], [str(bundle / "bin/python"), "-m", "rostra.cli.main"]):
        assert hosts.run("env", f"--chdir={tmp_path}", *variables, *program, "version").startswith("Rostra v")


def test_launcher_passes_on_variables_of_any_name_and_needs_no_path(bundle: Path) -> None:
    launcher = "env", "--ignore-environment", "PATH=/nowhere", "spring.profile=a", str(bundle / "bin/rostra")
    with subprocess.Popen([*launcher, "kv", "put", "key", "-"], stdin=subprocess.PIPE) as waiting:
        try:
            process = Path(f"/proc/{waiting.pid}")
            eventually("Python runs", lambda: (process / "exe").resolve().is_relative_to(bundle), 30)
            assert b"spring.profile=a" in (process / "environ").read_bytes().split(b"\0")
        finally:
            waiting.kill()  # it still waits for its input, so it has sent no request


def test_nobody_can_create_the_files_that_openssl_reads(bundle: Path) -> None:
    show = "import ssl; print(ssl.get_default_verify_paths().openssl_capath)"

    assert hosts.run(str(bundle / "bin/python"), "-c", show) == "/proc/nonexistent/ssl/certs\n"
    assert [file.name for file in bundle.glob("lib/*.so.*") if b"_placehold" in file.read_bytes()] == []


def test_sbom_lists_python_and_both_builds_of_openssl(bundle: Path) -> None:
    runtime = json.loads((bundle / "runtime.json").read_text())
    components = {one["name"]: one for one in json.loads(built("sbom").read_text())["components"]}
    show = "import platform, ssl; print(platform.python_version(), ssl.OPENSSL_VERSION.split()[1])"

    assert hosts.run(str(bundle / "bin/python"), "-c", show).split() == [runtime["python"], runtime["openssl"]]
    wanted = runtime["wheels"] | {name: runtime[name] for name in ("python", "openssl")}
    assert {name: components[name]["version"] for name in wanted} == wanted
    assert "openssl" in [part["name"] for part in components["cryptography"]["components"]]
