"""Private network, mount and process namespaces for a whole run, so that it leaves nothing behind however it ends."""

import os
import shutil
import subprocess
import sys

INSIDE = "ROSTRA_TORTURE_INSIDE"
UNSHARE = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]


def enter_namespaces(module: str) -> str:
    """Re-execute the program `module` in new namespaces, without returning. If that is impossible, return why."""
    unshare = UNSHARE if os.geteuid() == 0 else [*UNSHARE, "--user", "--map-root-user"]
    for tool in ("unshare", "ip", "nft", "mount"):
        if shutil.which(tool) is None:
            return f"no `{tool}`"
    tried = subprocess.run([*unshare, "ip", "link", "add", "br0", "type", "bridge"], capture_output=True, check=False)
    if tried.returncode:
        return f"no namespaces ({tried.stderr.decode().strip()})"
    sys.stdout.flush()
    argv = [*unshare, sys.executable, "-m", module, *sys.argv[1:]]
    return os.execvpe(argv[0], argv, {**os.environ, INSIDE: "1"})


def prepare_namespace() -> None:
    """Give `ip netns` a private /run, so that the run leaves nothing on the host."""
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
    os.mkdir("/run/netns")
