"""boto3 and SeaweedFS, which checks signatures: odd keys work through the mesh as they do directly."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.programs.applications.paths import Paths
from tests.programs.applications.servers import Server
from tests.programs.isolation import isolated_network
from tests.programs.s3_server import PREFIX, SECRET, start_s3
from tests.programs.site import WAIT_S, needs
from tests.support.mesh_entries import intentions, permission
from tests.support.processes import eventually, processes, run
from tests.support.traffic import At, ask, needs_envoy, write

CLIENT = Path(__file__).with_name("object_store") / "client.py"
pytestmark = [
    pytest.mark.programs,
    pytest.mark.long,
    needs_envoy,
    needs(PREFIX / "bin/weed", PREFIX / "python/requirements.txt"),
]

PATHS = ("sidecars", "api", "ingress", "terminating")
DOTTED = ("d/./rel.txt", "d/a/./b", "d/a/../b")
KEYS = ("plain", *DOTTED, "a//b", "a/..;x/b", "a\\b", "100%25 +~{x}|é?#", "a%2Fb")


def outcomes(at: At, *keys: str, secret: str = SECRET) -> dict[str, str]:
    """Run the client without the caller's environment, and so without any credentials or settings of AWS."""
    env = {"AWS_EC2_METADATA_DISABLED": "true", "HOME": str(CLIENT.parent), "LC_ALL": "C.UTF-8"}
    argv = [PREFIX / "python/bin/python", CLIENT, f"http://{at[0]}:{at[1]}", secret, *keys]
    done = run(argv, env=env, timeout_s=WAIT_S)
    assert done.status == 0, done.err
    return dict(json.loads(done.out))


@pytest.fixture(scope="module")
def paths() -> Iterator[Paths]:
    with isolated_network(), processes() as started:
        at, process = start_s3(started)
        assert outcomes(at, "") == {"": "created"}
        eventually("SeaweedFS stores", lambda: outcomes(at, "plain") == {"plain": "stored"}, WAIT_S)
        yield Paths(started, [Server("s3", at[1], {"Protocol": "http"}, process)], PATHS)
        process.kill_tree()


@pytest.fixture(scope="module")
def direct(paths: Paths) -> dict[str, str]:
    at = paths.at["direct"]["s3"]
    assert outcomes(at, "plain", secret="wrong") == {"plain": "SignatureDoesNotMatch"}
    found = outcomes(at, *KEYS)
    assert {found[key] for key in DOTTED} == {"stored"}
    return found


@pytest.mark.parametrize("path", PATHS)
def test_odd_keys_work_as_they_do_directly(paths: Paths, direct: dict[str, str], path: str) -> None:
    assert outcomes(paths.at[path]["s3"], *KEYS) == direct


def test_odd_keys_work_behind_permissions_that_read_no_path(paths: Paths, direct: dict[str, str]) -> None:
    at = paths.at["sidecars"]["s3"]
    rules = [permission("deny", Methods=["PATCH"]), permission("allow", PathPrefix="/")]

    write(paths.agent, intentions("s3", client=rules))
    eventually("the permissions apply", lambda: ask(at, method="PATCH").headers["x-rostra-denied"], WAIT_S)

    assert outcomes(at, *KEYS) == direct
