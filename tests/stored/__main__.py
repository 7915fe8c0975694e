"""Makes the archive of a feature level with the release's own code: `python -m tests.stored LEVEL COMMIT`.

It needs the git history, the previous level's archive, and permission to make namespaces.
An archive is made once: it stands for data that users have, so a test that fails on it has found a bug.
"""

import argparse
import json
import os
import socket
import subprocess
import sys
import time
from pathlib import Path

import msgpack

from tests.stored.archive import Archive, pack
from tests.stored.making.journals import make_journals
from tests.stored.making.release import Release
from tests.stored.making.scenes import MainSite, make_tail, make_upgraded
from tests.support.isolation import require_namespaces
from tests.support.processes import REPO, processes

#: In a private mount, so that the paths in the archive say nothing about this machine.
NODES = Path("/run/archive")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.stored", description=__doc__)
    parser.add_argument("level", type=int, help="the release's feature level")
    parser.add_argument("commit", help="the release's commit")
    arguments = parser.parse_args()
    require_namespaces("tests.stored")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    commit = subprocess.check_output(["git", "-C", REPO, "rev-parse", arguments.commit], text=True).strip()
    with processes() as started:
        release = Release(commit, started, NODES)
        archive = Archive(arguments.level, started.directory / "archive")
        archive.directory.mkdir()
        (archive.directory / "journals.msgpack").write_bytes(msgpack.packb(make_journals(release, archive.level)))
        tail = make_tail(release, archive)
        site = MainSite(release, archive)
        site.make()
        make_upgraded(release, archive)
        manifest = {
            "release": release.version,
            "commit": commit,
            "tail": tail,
            "made_at": int(time.time()),
            **site.facts,
        }
        (archive.directory / "manifest.json").write_text(json.dumps(manifest, indent=1))
        private = [str(REPO), sys.prefix + os.sep, str(started.directory), socket.gethostname()]
        path = pack(archive, [text for text in private if len(text) > 5])
    print(f"{path.relative_to(REPO)}: {path.stat().st_size // 1000} kB")


if __name__ == "__main__":
    main()
