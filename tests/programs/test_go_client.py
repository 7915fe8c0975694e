"""Consul's Go client and its SDK's test server, with the module in go_client/.

The SDK gives a server 2 s to open its port, which a saturated machine cannot promise, so a start may be repeated.
`ROSTRA_GO_STARTS=10` instead runs ten rounds, in which every first start must succeed.
"""

import json
import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.programs.site import NODE, WAIT_S, grant
from tests.support.processes import eventually, run

MODULE = Path(__file__).with_name("go_client")
GO = shutil.which("go")
RUN_S = 600

pytestmark = [
    pytest.mark.programs,
    pytest.mark.long,
    pytest.mark.skipif(GO is None, reason="go is not on the PATH"),
]


@pytest.fixture(scope="session")
def binaries(tmp_path_factory):
    """Build the example and the Go tests. The scope makes this run before `site` cuts off the module proxy."""
    directory = tmp_path_factory.mktemp("go")
    env = os.environ | {"GOFLAGS": "-buildvcs=false"}
    for name, command in (("example", ["build"]), ("tests", ["test", "-c", "-vet=off"])):
        done = run([GO, *command, "-o", directory / name], env=env, cwd=MODULE, timeout_s=RUN_S)
        assert done.status == 0, done.err
    (directory / "consul").symlink_to(Path(sys.executable).with_name("rostra"))
    return directory


def access(site, token):
    return {"CONSUL_HTTP_ADDR": f"https://{site.address}", "CONSUL_CACERT": site.ca_file, "CONSUL_HTTP_TOKEN": token}


def go_test(binaries, site, env, *flags):
    done = run([binaries / "tests", *flags], env=site.processes.env | env, cwd=MODULE, timeout_s=RUN_S)
    assert done.status == 0, done.out + done.err


def test_example_registers_watches_and_locks(binaries, site):
    rules = {
        "service": grant("write", "web") | grant("read", "db"),
        "node_prefix": grant("read"),
        "session": grant("write", NODE),
        "key_prefix": grant("write", "web/"),
    }
    example = site.start([binaries / "example"], access(site, site.token(rules)))
    eventually("web is healthy", lambda: site.passing("web"), WAIT_S)
    site.api.put("agent/service/register", {"Name": "db", "Port": 5432})
    assert example.popen.wait(RUN_S) == 0
    assert site.api.get("kv/web/leader")[0]["LockIndex"] == 1
    assert "web" not in site.api.get("agent/services")


def test_responses_fit_the_types_of_the_client(binaries, site):
    keys = {
        "CERTIFICATE": json.dumps(Path(site.cert_file).read_text()),
        "PRIVATE_KEY": json.dumps(Path(site.key_file).read_text()),
        "PUBLIC_KEY": site.run("openssl", "pkey", "-pubout", "-in", site.key_file).out,
    }
    go_test(binaries, site, access(site, site.management_token) | keys, "-test.skip=FourServers")


@pytest.mark.alone
def test_four_test_servers_start_together(binaries, site):
    rounds = os.environ.get("ROSTRA_GO_STARTS")
    env = {"PATH": f"{binaries}:{os.environ['PATH']}"}
    go_test(binaries, site, env, "-test.run=FourServers", f"-test.count={rounds}" if rounds else "-attempts=10")
