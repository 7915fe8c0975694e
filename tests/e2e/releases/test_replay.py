"""This version does what each recorded release did, and the recordings cover every command and route."""

from collections.abc import Iterator

import pytest

from tests.replay.described import mismatches
from tests.replay.differences import ENTRIES, differences, entries, problems
from tests.replay.facts import Facts, Result, facts_of, is_success
from tests.replay.recordings import ALL_SCENARIOS, INTERFACE, load, play, releases_of, target_of
from tests.replay.steps import Step, steps_of
from tests.support.processes import REPO
from tests.support.releases import VERSIONS

pytestmark = pytest.mark.slow

#: The commands and routes that succeed in no scenario, by reason.
NEVER_SUCCEED = {
    "legacy ACLs always get 410": [
        *(f"PUT /v1/acl/{path}" for path in ("create", "update", "destroy/{id}", "clone/{id}")),
        *(f"GET /v1/acl/{path}" for path in ("list", "info/{id}", "rules/translate/{id}")),
        "POST /v1/acl/rules/translate",
    ],
    "there are no gossip keys": ["* /v1/operator/keyring", "rostra keyring"],
    "they always get 404, as in Consul without these features": [
        "GET /v1/internal/ui/metrics-proxy/{name}",
        "GET /v1/operator/utilization",
    ],
    "it needs an identity provider; see test_login.py": ["POST /v1/acl/oidc/*"],
    "it needs a real Consul; see test_migrate.py": ["rostra migrate cluster"],
    "they need a real Consul; see test_migrate_live.py and test_front.py": [
        *(f"rostra migrate {step}" for step in ("share-root", "front", "sidecar", "cut-over", "go-back")),
        "PUT /v1/agent/migration/{step}",
    ],
    "it needs a real Consul; see test_same_results.py": ["rostra migrate own-ports"],
    "it needs a real Consul; see test_nomad_migration.py": ["rostra migrate grpc"],
    "it needs root and nftables; see test_keep_redirect.py": [
        "rostra migrate keep-redirect",
        "rostra connect keep-redirect",
    ],
    "they need root on agent.sock, as `rostra intention block` has": [
        "PUT /v1/connect/host-denies",
        "DELETE /v1/connect/host-denies",
    ],
    "its exit status depends on the host, so only its JSON is recorded": ["rostra doctor"],
}


def recorded_steps(version: str) -> Iterator[tuple[str, Step, Facts]]:
    """Yield each step that a release has played, with its command or route and its facts."""
    interface = load(INTERFACE, version)
    for scenario in ALL_SCENARIOS:
        recording = load(scenario, version) if version in releases_of(scenario) else {}
        for step in steps_of(scenario) if recording else ():
            if step.verb == "start" or (step.is_recorded and recording[step.name]):
                yield target_of(step, interface), step, recording.get(step.name, {})


@pytest.mark.e2e
@pytest.mark.timeout(1000)
@pytest.mark.parametrize("scenario", ALL_SCENARIOS)
def test_every_difference_from_a_release_has_its_entry(scenario: str) -> None:
    played = play(scenario)
    wrong = []
    for version in releases_of(scenario):
        applicable = [entry for entry in entries() if entry.scenario == scenario and version in entry.releases]
        listed = [change for entry in applicable for change in entry.changes]
        wrong += [f"{version}: {line}" for line in problems(differences(load(scenario, version), played), listed)]
    assert not wrong, "\n".join([f"restore the released behaviour, or correct {ENTRIES}:", *wrong])
    assert list(mismatches(scenario, played) if scenario != INTERFACE else ()) == [], "correct docs/generate/openapi/"


@pytest.mark.parametrize("scenario", [name for name in ALL_SCENARIOS if name != INTERFACE])
def test_recorded_responses_match_the_openapi_description(scenario: str) -> None:
    found = {line for version in releases_of(scenario) for line in mismatches(scenario, load(scenario, version))}
    assert sorted(found) == []


def test_entries_have_a_reason_and_name_recordings_that_exist() -> None:
    for entry in entries():
        assert all((entry.reason, entry.changes, entry.releases)), entry
        assert entry.scenario in ALL_SCENARIOS, entry
        assert set(entry.releases) <= set(releases_of(entry.scenario)), entry


def test_each_entry_quotes_its_step_from_a_later_section_of_the_changelog() -> None:
    changelog = " ".join((REPO / "CHANGELOG.md").read_text().split())
    for entry in entries():
        later_sections = changelog[: changelog.index(f"## {entry.releases[-1]} ")]
        assert later_sections.count(entry.step) == 1, f"CHANGELOG.md must contain this once: {entry.step}"


@pytest.mark.parametrize("scenario", [name for name in ALL_SCENARIOS if name != INTERFACE])
def test_recordings_have_the_steps_of_their_scenario(scenario: str) -> None:
    names = [step.name for step in steps_of(scenario) if step.is_recorded]
    for version in releases_of(scenario):
        assert list(load(scenario, version)) == names, f"run `python -m tests.replay record --scenario={scenario}`"


def test_every_command_and_route_is_recorded_with_success_and_every_route_with_narrow_tokens() -> None:
    never_succeed = []
    for version in VERSIONS:
        interface = set(load(INTERFACE, version))
        steps = list(recorded_steps(version))
        assert interface - {target for target, _, _ in steps} == set(), version
        routes = {name for name in interface if not name.startswith("rostra ")}
        assert routes - {target for target, _, facts in steps if "as anonymous" in facts} == set(), version
        # A background command has no status. The steps after it wait until it works.
        succeed = {
            target
            for target, step, facts in steps
            if step.verb == "start" or ("status" in facts and is_success(int(facts["status"].split()[0])))
        }
        never_succeed += sorted(interface - succeed)
    excepted = [name for names in NEVER_SUCCEED.values() for name in names]
    assert problems(never_succeed, excepted) == []


@pytest.mark.parametrize("fact", ["status", "as ", "shows ", "header ", "field ", "table ", "label "])
def test_each_kind_of_recorded_fact_is_compared(fact: str) -> None:
    recorded = load("secured", VERSIONS[-1])
    step, name = next((step, name) for step, facts in recorded.items() for name in facts if name.startswith(fact))
    changed = recorded | {step: recorded[step] | {name: "after"}}
    recorded[step][name] = "before"
    assert differences(recorded, changed) == [f"{step} => {name}: before -> after"]


@pytest.mark.parametrize(
    ("old", "new", "changes"),
    [
        (b'{"A": 1, "B": null}', b'{"A": 2, "B": [], "C": 3}', []),
        (b'[{"A": {"B": 1}}]', b'[{"C": 1}]', ["field [].A: object -> missing"]),
        (b'{"A": 1}', b'{"A": "1"}', ["field .A: number -> string"]),
        (b"true", b"false", ["status: 0 -> 0 false"]),
        (b"Node  ID\nn1    1", b"Node  ID  Zone\nn2    2   a", []),
        (b"Node  ID\nn1    1", b"ID  Node\n1   n1", ["table Node | ID: present -> missing"]),
        (b"SecretID:  a", b"Secret:  a", ["label SecretID: present -> missing"]),
    ],
)
def test_losses_are_differences_and_additions_are_not(old: bytes, new: bytes, changes: list[str]) -> None:
    found = differences({"step": facts_of(Result(0, old))}, {"step": facts_of(Result(0, new))})
    assert found == [f"step => {change}" for change in changes]


def test_unlisted_difference_and_stale_entry_are_both_problems() -> None:
    assert problems(["a => 1", "b => 2"], ["a => *", "c => *"]) == ["no entry: b => 2", "stale entry: c => *"]
