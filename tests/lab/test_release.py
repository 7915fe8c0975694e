"""`make release`, of the last commit."""

import sys
from pathlib import Path

import pytest

from tests.lab import hosts
from tests.support.processes import REPO

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(3600)]


def test_two_clones_of_a_commit_give_the_same_bytes(tmp_path: Path) -> None:
    def sums(name: str, circumstances: str) -> str:
        clone = tmp_path / name
        hosts.run("git", "clone", "-q", str(REPO), str(clone))
        release = f'cd "$0" && {circumstances} sh deploy/packages/release.sh "$1"'
        return hosts.run("sh", "-c", release, str(clone), sys.prefix, timeout_s=1500)

    first = sums("one", "TZ=UTC")
    assert first == sums("somewhere-else", "umask 077 && TZ=Asia/Tokyo")
    for kind in (
        "-py3-none-any.whl",
        "-x86_64.tar.gz",
        "-aarch64.tar.gz",
        " rostra_",
        " rostra-envoy_",
        ".aarch64.rpm",
    ):
        assert kind in first
    assert first.count(" sbom-") == 2
    assert first.count(".tar.gz") == 3
