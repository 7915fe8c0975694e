"""The owner of an intention in `rostra intention` and `rostra config`."""

import pytest

PLAY = {"owner": "rostra.rostra.site"}
WARNING = 'Warning: web => db belongs to "rostra.rostra.site"'


def intention(source, action, meta, destination="db"):
    return {"ID": source, "SourceName": source, "DestinationName": destination, "Action": action, "Meta": meta}


def test_list_shows_owners_in_its_last_column(rostra_cli, agent):
    rows = [
        intention("allowed", "allow", PLAY),
        intention("denied", "deny", PLAY | {"owner-action": "deny"}),
        intention("denied-by-hand", "deny", PLAY),
        intention("in-entry", "allow", None, "API"),
    ]
    agent.on("GET", "/v1/connect/intentions", [row | {"Precedence": 9} for row in rows])
    agent.on("GET", "/v1/config/service-intentions", [{"Name": "api", "Meta": {"rostra-owner": "learned"}}])

    lines = rostra_cli("intention", "list").out.splitlines()

    assert [line.split()[-1] for line in lines] == ["Owner", "rostra.rostra.site", "rostra.rostra.site", "9", "learned"]


def test_list_without_owners_has_consuls_columns(rostra_cli, agent):
    agent.on("GET", "/v1/connect/intentions", [intention("web", "allow", {})])
    agent.on("GET", "/v1/config/service-intentions", b"invalid config entry kind", 500)
    assert rostra_cli("intention", "list").out.split()[:6] == [
        *["ID", "Source", "Action", "Destination", "Precedence"],
        "web",
    ]


@pytest.mark.parametrize("words", [("create", "-deny", "-replace"), ("delete",)])
@pytest.mark.parametrize("meta", [PLAY, {}])
def test_change_of_an_owned_intention_is_warned_of(words, meta, rostra_cli, agent):
    agent.on("GET", "/v1/connect/intentions/exact", intention("web", "allow", meta))
    for method in ("PUT", "DELETE"):
        agent.on(method, "/v1/connect/intentions/exact", True)

    done = rostra_cli("intention", *words, "web", "db")

    assert done.status == 0
    assert (WARNING in done.err) is bool(meta)


@pytest.mark.parametrize("command", ["diff", "write"])
@pytest.mark.parametrize(("action", "is_warned"), [("deny", True), ("allow", False)])
def test_entry_that_changes_an_owned_action_is_warned_of(command, action, is_warned, rostra_cli, agent, tmp_path):
    agent.on("GET", "/v1/connect/intentions", [intention("web", "allow", PLAY)])
    agent.on("GET", "/v1/config/service-intentions", [])
    agent.on("PUT", "/v1/config", True)
    file = tmp_path / "db.hcl"
    file.write_text(f'Kind = "service-intentions"\nName = "db"\nSources = [{{ Name = "web", Action = "{action}" }}]')

    assert (WARNING in rostra_cli("config", command, str(file)).err) is is_warned
