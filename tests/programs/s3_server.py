"""SeaweedFS as an S3 server that checks signatures. Start it only in a network namespace."""

import json

from tests.programs.applications.servers import LOOPBACK
from tests.programs.site import WAIT_S
from tests.support.processes import REPO, eventually, free_port
from tests.support.traffic import ask

#: Where install.sh puts the server and its clients.
PREFIX = REPO / ".peers" / "s3"
KEY_ID = "tester"
SECRET = "secret-of-the-test"
_IDENTITIES = [
    {"name": "tester", "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}], "actions": ["Admin"]},
    {"name": "anonymous", "actions": ["List"]},
]


def start_s3(processes):
    """Return the server's address and its process."""
    directory = processes.directory
    (directory / "s3.json").write_text(json.dumps({"identities": _IDENTITIES}))
    parts = ("master", "volume", "filer", "s3")
    ports = {f"{part}.port{end}": free_port(LOOPBACK) for part in parts for end in ("", ".grpc")}
    flags = ports | {"ip": LOOPBACK, "dir": ".", "s3.config": "s3.json", "s3.port.iceberg": 0}
    flags |= {"filer.localSocket": "filer.sock", "s3.localSocket": "s3.sock", "master.volumeSizeLimitMB": 8}
    argv = [PREFIX / "bin/weed", "server", "-s3", *(f"-{name}={value}" for name, value in flags.items())]
    process = processes.start(argv, env={"HOME": str(directory)}, cwd=directory)
    at = LOOPBACK, ports["s3.port"]
    eventually("SeaweedFS responds", lambda: ask(at).status == 200, 2 * WAIT_S, 0.1)
    return at, process
