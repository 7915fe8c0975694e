"""A cluster is rebuilt from a backup that went through rclone to an S3 server, by the commands of the manual."""

import os
import re
import shutil
import sys
import textwrap
from pathlib import Path

import pytest

from tests.programs.isolation import isolated_network
from tests.programs.s3_server import KEY_ID, PREFIX, SECRET, start_s3
from tests.programs.site import needs
from tests.support.hosts.init import Host
from tests.support.hosts.rebuild import api_of, said, secrets_in
from tests.support.processes import REPO, eventually, processes, run

SECTION = (REPO / "docs/operate/backup.md").read_text().split("## Back up to an object store")[1].split("\n## ")[0]
DEFINE, UPLOAD, SCHEDULE, VERIFY, RESTORE, REBUILD = map(textwrap.dedent, re.findall(r"(?s)```sh\n(.*?) *```", SECTION))

pytestmark = [pytest.mark.programs, pytest.mark.long, needs(PREFIX / "bin/weed", PREFIX / "bin/rclone")]


@pytest.fixture
def started():
    with isolated_network(), processes() as found:
        yield found


@pytest.mark.timeout(900)
def test_cluster_is_restored_and_rebuilt_from_an_object_store(started, tmp_path):
    (s3_host, s3_port), s3 = start_s3(started)
    host = Host.new(started, "s1")
    admin, _ = secrets_in(host.init(f"-recovery-key={tmp_path}/recovery.key"))
    server = host.start()
    api = api_of(host)
    eventually("s1 leads", lambda: api.put(f"/v1/kv/a?token={admin}", b"saved").status == 200, 60)
    env = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}:{PREFIX}/bin",
        "HOME": str(tmp_path),
        "CONSUL_HTTP_ADDR": api.address,
        "CONSUL_HTTP_TOKEN": admin,
        "S3_ENDPOINT": f"http://{s3_host}:{s3_port}",
        "S3_KEY_ID": KEY_ID,
        "S3_SECRET": SECRET,
        "BACKUP_PASSWORD": "a password",
    }

    def shell(commands, status=0):
        done = run(["bash", "-ec", commands], env=env, cwd=tmp_path, timeout_s=300)
        assert done.status == status, done.out + done.err
        return done.out

    def parts_failing():
        metrics = api.get(f"/v1/agent/metrics?format=prometheus&token={admin}").text
        return float(re.search(r"(?m)^consul_parts_failing\S* (\S+)", metrics)[1])  # the alert's metric

    scheduled = SCHEDULE.replace("/var/backups/rostra", f"{tmp_path} -interval=0")
    shell(scheduled, status=2)  # rclone has no remote yet
    eventually("the failure is a metric", lambda: parts_failing() == 1, 30)
    shell(DEFINE)
    shell(UPLOAD)
    api.done(f"/v1/kv/a?token={admin}", b"newest")
    eventually("the next name differs", lambda: shell(scheduled) and len(shell("rclone lsf backups:").split()) > 1, 60)
    eventually("the failure has ended", lambda: not parts_failing(), 30)
    assert "snap" not in shell("rclone lsf store:rostra-backups")
    assert shell("rclone cat store:rostra-backups | head -c 6") == "RCLONE"

    api.done(f"/v1/kv/a?token={admin}", b"mistake")
    assert "Verified" in shell(VERIFY + RESTORE)
    assert said(host, "kv", "get", "a", token=admin) == "newest\n"

    server.kill_tree()
    shutil.rmtree(host.directory / "data")
    (host.directory / "config/rostra.hcl").unlink()
    places = f"{host.address} -config-dir={host.directory}/config -data-dir={host.directory}/data"
    assert "Rebuilt cluster" in shell(VERIFY + REBUILD.replace("10.0.0.11", places))
    host.start()
    eventually("the data is back", lambda: api.get(f"/v1/kv/a?raw&token={admin}").text == "newest", 60)
    s3.kill_tree()
