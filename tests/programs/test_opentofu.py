"""OpenTofu with `backend "consul"`."""

import random

import pytest

from tests.programs.site import PREFIX, WAIT_S, grant, needs
from tests.support.processes import eventually

pytestmark = [pytest.mark.programs, pytest.mark.long, needs("bin/tofu")]

APPLY = ("apply", "-auto-approve", "-lock-timeout=2m")


class Project:
    """An initialised configuration whose state is at the key state/NAME."""

    def __init__(self, site, name, blocks, gzip=False):
        self._site = site
        token = site.token({"key_prefix": grant("write", "state/"), "session_prefix": grant("write")})
        access = {"address": site.address, "scheme": "https", "ca_file": site.ca_file, "access_token": token}
        backend = {"consul": {**access, "path": f"state/{name}", "gzip": gzip}}
        self.directory = site.write(f"{name}/main.tf.json", {"terraform": {"backend": backend}, **blocks}).parent
        self.command = [PREFIX / "bin/tofu", f"-chdir={self.directory}"]
        self.run("init")

    def run(self, *words, status=0):
        return self._site.run(*self.command, *words, status=status)


@pytest.mark.parametrize("gzip", [False, True], ids=["plain", "gzip"])
def test_state_larger_than_one_key_is_stored_in_chunks_and_shrinks_again(site, gzip):
    name = "compressed" if gzip else "plain"
    project = Project(site, name, {"output": {"text": {"value": '${file("text")}', "sensitive": True}}}, gzip)

    def store(text):
        (project.directory / "text").write_text(text)
        project.run(*APPLY)
        assert project.run("output", "-raw", "text").out == text
        return site.api.get(f"kv/state/{name}?keys")

    assert len([key for key in store(random.Random(1).randbytes(600_000).hex()) if "/tfstate." in key]) > 1
    assert [key for key in store("short") if "/tfstate." in key] == []


def test_lock_keeps_a_second_run_out(site):
    wait = {"local-exec": {"command": "touch started; until [ -e proceed ]; do sleep 0.1; done"}}
    project = Project(site, "locked", {"resource": {"terraform_data": {"wait": {"provisioner": [wait]}}}})
    first = site.start([*project.command, *APPLY])
    try:
        eventually("the first run holds the lock", (project.directory / "started").exists, WAIT_S)
        assert "Error acquiring the state lock" in project.run("plan", "-no-color", status=1).err
    finally:
        (project.directory / "proceed").touch()

    assert first.wait(WAIT_S) == 0, first.log
    project.run("plan", "-detailed-exitcode", "-lock-timeout=2m")
    assert site.api.get("kv/state/locked?keys") == ["state/locked"], "the lock's keys are deleted"


def test_workspaces_have_separate_states(site):
    project = Project(site, "spaces", {"output": {"name": {"value": "${terraform.workspace}"}}})
    project.run(*APPLY)
    project.run("workspace", "new", "staging")
    project.run(*APPLY)
    assert project.run("output", "-raw", "name").out == "staging"

    project.run("workspace", "select", "default")
    assert project.run("output", "-raw", "name").out == "default"
    project.run("workspace", "delete", "staging")
    assert project.run("workspace", "list").out.split() == ["*", "default"]
