"""Large input costs what it should, or meets its limit before anything else happens."""

import json
import re
import resource
import subprocess

import pytest

from tests.support.processes import REPO, ROSTRA, run

pytestmark = [pytest.mark.slow, pytest.mark.e2e, pytest.mark.long]

BASE = 'data_dir = "/nonexistent/data"\nbind_addr = "127.0.0.1"\n'


def validate_cpu_s(file, text):
    file.write_text(BASE + text)
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(["prlimit", "--as=1000000000", *ROSTRA, "validate", file], check=True, capture_output=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def test_validate_reads_a_string_of_15_mb_within_1_gb(tmp_path):
    assert validate_cpu_s(tmp_path / "a.hcl", f'watches = [{{ type = "key" key = "a" args = ["{"x" * 15_000_000}"] }}]')


def test_cpu_time_of_validate_grows_with_the_services_and_no_faster(tmp_path):
    service = 'services {\n  name = "s%d"\n  check {\n    ttl = "10s"\n  }\n}\n'
    few, many = (validate_cpu_s(tmp_path / "a.hcl", "".join(service % i for i in range(n))) for n in (2000, 20_000))

    assert many < 15 * few


@pytest.mark.timeout(900)
def test_directory_for_2000_services_is_applied_as_the_limit_says(processes, tmp_path):
    agent = processes.dev()
    (tmp_path / "mesh").mkdir()
    for i in range(2000):
        sources = [{"Name": f"s{(i + step) % 2000}", "Action": "allow"} for step in (1, 2, 3)]
        for kind, fields in {"defaults": {"Protocol": "http"}, "intentions": {"Sources": sources}}.items():
            entry = {"Kind": f"service-{kind}", "Name": f"s{i}", **fields}
            (tmp_path / f"mesh/s{i}-{kind}.hcl").write_text(json.dumps(entry))
    env = processes.env | {"CONSUL_HTTP_ADDR": agent.api.address}

    refused = run([*ROSTRA, "config", "apply", "mesh"], env=env, cwd=tmp_path, timeout_s=300)

    assert (refused.status, refused.out) == (1, "")
    assert "the 4000 changed entries exceed the limit of one transaction" in refused.err
    page = (REPO / "docs/reference/limits.md").read_text()
    commands = re.search(r"(?s)## Size of a change of entries.*?```sh\n(.*?)```", page)[1]
    done = run(
        ["sh", "-ec", commands.replace("rostra ", " ".join([*ROSTRA, ""]))], env=env, cwd=tmp_path, timeout_s=800
    )
    assert done.status == 0, done.err
    assert done.out.endswith("No changes\n")
    assert len(agent.api.get("/v1/connect/intentions", timeout_s=60).json()) == 6000
