"""Real programs take as long as they need, on every path through the mesh with default settings."""

import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import Any
from urllib.request import ProxyHandler, build_opener

import pytest

from tests.programs.applications.client import TIMEOUT_S, digest
from tests.programs.applications.paths import Paths
from tests.programs.applications.servers import needs_servers, start_servers
from tests.programs.isolation import isolated_network
from tests.programs.site import needs
from tests.support.processes import processes, run
from tests.support.traffic import needs_envoy

pytestmark = [pytest.mark.programs, pytest.mark.long, needs_envoy, needs_servers]

DOWNLOADS = 5
HOOK_S = 20
#: Like `urlopen`, this sends `Connection: close`.
open_url = build_opener(ProxyHandler({})).open


@pytest.fixture(scope="module")
def site():
    with isolated_network(), processes() as started:
        servers = start_servers(started, ("gunicorn", "node", "nginx"), {})
        yield Paths(started, [servers[name] for name in ("gunicorn", "node", "nginx")])


def test_slow_reader_gets_the_whole_file_from_nginx(site):
    content = Random(0).randbytes(6_000_000)
    (site.processes.directory / "servers/static/large").write_bytes(content)

    def download(url: str) -> str:
        pieces = []
        with open_url(f"{url}/static/large", timeout=TIMEOUT_S) as response:
            while piece := response.read(64 << 10):
                pieces.append(piece)
                time.sleep(0.1)
        return digest(b"".join(pieces))

    def download_several(_: str, url: str) -> list[str]:
        with ThreadPoolExecutor(DOWNLOADS) as pool:
            return list(pool.map(download, [url] * DOWNLOADS))

    assert on_each_path(site, "nginx", download_several) == dict.fromkeys(site.at, [digest(content)] * DOWNLOADS)


def test_response_that_streams_for_30_s_arrives_whole(site):
    def read_tokens(_: str, url: str) -> list[bytes]:
        with open_url(f"{url}/tokens", timeout=TIMEOUT_S) as response:  # without `Accept: text/event-stream`
            return [line.strip() for line in response if line.strip()]

    tokens = [b"data: %d" % number for number in range(60)]
    assert on_each_path(site, "node", read_tokens) == dict.fromkeys(site.at, tokens)


@needs(shutil.which("git") or "git")
def test_git_push_succeeds_although_its_hook_is_slow(site, tmp_path):
    remote = site.processes.directory / "servers/git/shop.git"
    git("init", "--bare", remote)
    git("-C", remote, "config", "http.receivepack", "true")
    (remote / "hooks").mkdir(exist_ok=True)
    (remote / "hooks/post-receive").write_text(f"#!/bin/sh\ncut -d' ' -f3 >>hook-runs\nsleep {HOOK_S}\necho deployed\n")
    (remote / "hooks/post-receive").chmod(0o755)
    git("init", tmp_path)
    git("-C", tmp_path, "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "--allow-empty", "-m.")

    def push(path: str, url: str) -> bool:
        return "remote: deployed" in git("-C", tmp_path, "push", f"{url}/git/shop.git", f"HEAD:refs/heads/{path}")

    assert on_each_path(site, "gunicorn", push) == dict.fromkeys(site.at, True)
    assert sorted((remote / "hook-runs").read_text().split()) == sorted(f"refs/heads/{path}" for path in site.at)


def on_each_path(site: Paths, server: str, client: Callable[[str, str], Any]) -> dict[str, Any]:
    """Run a client on all paths concurrently. It gets the path's name and the server's URL."""
    urls = ["http://{}:{}".format(*addresses[server]) for addresses in site.at.values()]
    with ThreadPoolExecutor(len(urls)) as pool:
        return dict(zip(site.at, pool.map(client, site.at, urls)))


def git(*words: str | Path) -> str:
    """Run git without the user's settings and proxies, and return its messages."""
    environment = {"GIT_CONFIG_GLOBAL": "/dev/null", "GIT_CONFIG_NOSYSTEM": "1"}
    done = run([shutil.which("git"), *words], env=environment, timeout_s=HOOK_S + TIMEOUT_S)
    assert done.status == 0, done.err
    return done.err
