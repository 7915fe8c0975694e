"""The OpenAPI description with a validator, a client generator and a fuzzer.

schemathesis makes the agent dial the addresses that it invents, so it must stay in the network namespace of `fuzzed`,
which has no way out. `ROSTRA_FUZZ_SEED` chooses other requests.
"""

import os
import re
import textwrap

import pytest

from tests.programs.isolation import isolated_network
from tests.programs.site import PREFIX, Site, needs
from tests.support.processes import REPO, eventually, processes, run

TOOLS = PREFIX / "openapi/bin"
TYPESCRIPT = REPO / "tests/programs/typescript"
PAGE = (REPO / "docs/reference/openapi.md").read_text()
#: These end the agent, or take away the token or the server that the other requests need.
DISRUPTIVE = (
    "put_agent_leave",
    "put_agent_token",
    "post_acl_logout",
    "put_operator_node_revoke",
    "put_operator_cluster_ca_rotate",
)
#: These responses never end.
ENDLESS = ("get_agent_monitor", "get_agent_metrics_stream")
#: With these options, more requests get past the checks of their path and parameters.
ACCEPTED = ("--mode=positive", "--generation-codec=ascii")
CHECKS = "status_code_conformance,content_type_conformance,response_headers_conformance,response_schema_conformance"

pytestmark = [pytest.mark.programs, pytest.mark.slow, needs(TOOLS / "schemathesis")]


def blocks(language: str) -> list[str]:
    return [textwrap.dedent(block) for block in re.findall(rf"(?s)```{language}\n(.*?) *```", PAGE)]


def test_validator_accepts_the_description(site):
    site.run(TOOLS / "openapi-spec-validator", site.write("served.json", site.client("").get("rostra/openapi.json")))


def test_program_of_the_manual_works_with_the_generated_client(site):
    site.write("rostra.json", site.rostra("openapi").out)
    generate = blocks("sh")[0].splitlines()[-1].split()
    env = site.processes.env | {"PATH": f"{TOOLS}:{os.environ['PATH']}"}
    done = run(generate, env=env, cwd=site.directory, timeout_s=180)
    assert done.status == 0, done.out + done.err
    assert re.findall(r"WARNING (.*)", done.out + done.err) == [
        "parsing GET /v1/operator/audit within operator.",
        "parsing GET /v1/snapshot within snapshot.",
    ]

    env = {"CONSUL_HTTP_ADDR": site.agent.api.address, "CONSUL_HTTP_TOKEN": site.management_token}
    done = site.run(TOOLS / "python", site.write("example.py", blocks("python")[0]), env=env)

    assert done.out == "web is passing\nweb is critical\nholding the lock\n"
    assert site.api.get("kv/web/leader")[0]["LockIndex"] == 1
    assert site.api.get("connect/intentions/check?source=web&destination=db")["Allowed"]


@needs(TYPESCRIPT / "node_modules/.installed")
def test_program_of_the_manual_passes_strict_typescript_and_writes_back_what_it_read(site):
    policy = site.api.put("acl/policy", {"Name": "deploy", "Rules": 'operator = "read"'})
    links = {"Policies": [{"ID": policy["ID"]}], "ServiceIdentities": [{"ServiceName": "web"}], "ExpirationTTL": "1h"}
    token = site.api.put("acl/token", {"Description": "ci", **links})
    site.api.put("connect/intentions/exact?source=web&destination=db", {"Action": "deny", "Meta": {"team": "a"}})
    site.write("rostra.json", site.rostra("openapi").out)
    site.write("package.json", '{"type": "module"}')
    (site.directory / "node_modules").symlink_to(TYPESCRIPT / "node_modules")
    (source,) = blocks("ts")
    assert not re.search(r"\bas\b|\bany\b|@ts-|\w![.,)]", source)
    site.write("example.ts", source)
    env = {"CONSUL_HTTP_ADDR": site.agent.api.address, "CONSUL_HTTP_TOKEN": site.management_token}

    for command in (
        blocks("sh")[1].splitlines()[-1].replace("npx ", "node_modules/.bin/"),
        "node_modules/.bin/tsc --strict --noEmit --module nodenext --target esnext --types node example.ts",
        "node example.ts",
    ):
        done = run(command.split(), env=site.processes.env | env, cwd=site.directory, timeout_s=300)
        assert done.status == 0, done.out + done.err

    assert done.out == "consul\n"
    assert site.api.get(f"acl/policy/{policy['ID']}")["Rules"].startswith('operator = "read"\nkey_prefix')
    written = site.api.get(f"acl/token/{token['AccessorID']}")
    assert written["Description"] == "ci (reviewed)"
    for name in ("Policies", "ServiceIdentities", "ExpirationTime"):
        assert written[name] == token[name]
    intention = site.api.get("connect/intentions/exact?source=web&destination=db")
    assert (intention["Action"], intention["Meta"]) == ("deny", {"team": "a", "reviewed": "yes"})
    assert site.api.get("kv/app/owner")[0]["Value"] == "bWU="


def fuzz(site: Site, token: str, *options: str, is_addressed: bool) -> None:
    """Run schemathesis. Blocking queries wait 10 ms at most, so a request that times out is a hang.

    Most requests with an invented token, datacenter or namespace end before their handler, unless `is_addressed`.
    """
    fixed = f'[parameters]\n"query.token" = "{token}"\n"query.dc" = "dc1"\n"query.ns" = ""\n' if is_addressed else ""
    done = run(
        [
            *(TOOLS / "schemathesis", f"--config-file={site.write('fuzz.toml', fixed)}", "run"),
            f"http://{site.agent.api.address}/v1/rostra/openapi.json",
            *(f"--header=X-Consul-Token: {token}", f"--checks={CHECKS}", "--request-timeout=60", "--max-redirects=0"),
            *(f"--seed={os.environ.get('ROSTRA_FUZZ_SEED', '1')}", "--generation-database=none", "--no-color"),
            *("--suppress-health-check=all", "--warnings=off", "--no-shrink", *options),
        ],
        env=site.processes.env,
        cwd=site.directory,
        timeout_s=3000,
    )
    tracebacks = re.findall(r"(?s)Traceback.{0,2000}", site.agent.process.log)
    if done.status or tracebacks:
        pytest.fail("\n".join([done.out[-20_000:], done.err, *tracebacks]), pytrace=False)


@pytest.fixture
def fuzzed():
    """Return a new agent in a new namespace, because the requests leave it in any state."""
    with isolated_network(), processes() as started:
        yield Site(started, {"default_query_time": "10ms", "max_query_time": "10ms"})


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("options", "is_addressed"),
    [
        pytest.param(["--phases=fuzzing", "--max-examples=3", *ACCEPTED], True, id="short"),
        pytest.param(["--phases=fuzzing", "--max-examples=30", *ACCEPTED], True, id="valid", marks=pytest.mark.long),
        pytest.param(["--phases=fuzzing", "--max-examples=40"], True, id="any", marks=pytest.mark.long),
        pytest.param(["--phases=coverage"], True, id="boundaries", marks=pytest.mark.long),
        pytest.param(["--phases=fuzzing", "--max-examples=10"], False, id="unaddressed", marks=pytest.mark.long),
    ],
)
def test_no_request_causes_a_traceback_a_hang_or_an_undeclared_response(fuzzed, options, is_addressed):
    powerless = fuzzed.token({"agent_prefix": {"": {"policy": "deny"}}})
    for token, selection in ((powerless, "include"), (fuzzed.management_token, "exclude")):
        selected = (f"--{selection}-operation-id={name}" for name in DISRUPTIVE + ENDLESS)
        fuzz(fuzzed, token, *options, *selected, is_addressed=is_addressed)
    assert eventually("the agent still works", lambda: fuzzed.api.put("kv/alive", b""))
