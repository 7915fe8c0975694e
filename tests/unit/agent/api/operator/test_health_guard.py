"""The health guard and flap damping, as clients and operators see them."""

import asyncio
from typing import Any

from rostra.agent.proxies.snapshots.subsets import Subset
from rostra.cli.main import main
from rostra.server.state.discovery.health import ServiceInstances
from tests.support.api.health_guard import held, report
from tests.support.api.server import Api

__all__ = ["held"]  # fixtures

PASSING = "/v1/health/service/web?passing"
WHY = "the health guard keeps it in results because too many instances failed at once, but check c is critical: refused"


async def test_a_held_instance_is_in_every_answer_and_marked(held: Api) -> None:
    for _ in range(3):  # the later ones are stored answers
        answer = await held.get(PASSING)
        assert answer.headers["X-Rostra-Guarded"] == "true"
    ((check,),) = [one["Checks"] for one in answer.json if one["Guarded"]]
    assert [check[name] for name in ("Status", "GuardedStatus", "Definition")] == ["passing", "critical", {}]
    await held.call("POST", "/v1/query", {"Name": "q", "Service": {"Service": "web"}})
    executed = await held.get("/v1/query/q/execute")
    assert executed.headers["X-Rostra-Guarded"] == "true"
    assert len(executed.json["Nodes"]) == 1
    for path in (PASSING + "&explain", "/v1/agent/dns/web.service.consul"):
        told = (await held.get(path)).json
        assert [one["Why"] for one in told["Candidates"] if one["In"]] == [[{"Rule": "guard", "Text": WHY}]]
    assert [record["Data"] for record in told["Answer"]] == ["10.0.0.4"]
    rows = (await held.agent.results.fetch(ServiceInstances("web"))).rows
    assert [key for key, row in rows.items() if Subset().endpoint(row)] == [("n4", "web")]
    assert len((await held.get("/v1/health/state/critical")).json) == 4
    assert [event["Name"] for event in (await held.get("/v1/event/list")).json] == ["rostra:guard"]
    report(held, "passing", 4)
    answer = await held.get(PASSING)
    assert len(answer.json) == 1
    assert "Guarded" not in answer.text
    assert answer.headers["X-Rostra-Guarded"] is None


async def test_an_operator_sees_the_hold_ends_it_and_sets_the_guard(held: Api, capsys: Any) -> None:
    async def run(verb: str, *words: str) -> tuple[int, str]:
        address = f"-http-addr={held.host}:{held.port}"
        status = await asyncio.to_thread(main, ["operator", "guard", verb, address, *words])
        return status, "".join(capsys.readouterr())

    assert "web   n4    web\n" in (await run("status"))[1]
    assert await run("release", "db") == (0, "No instance was held.\n")
    assert await run("release", "web") == (0, "Instances taken out: 1\n")
    assert (await held.get(PASSING)).json == []
    status, said = await run("set-config", "-percent=0", "-at-least=0")
    assert status == 1
    assert said.count("\n") == 1
    assert "could never let" in said
    assert (await run("set-config", "-window=0s"))[0] == (await run("set-config"))[0] == 1
    assert (await run("set-config", "-window=2m"))[0] == (await run("set-config", "-percent=0"))[0] == 0
    assert (await held.get("/v1/operator/guard")).json == {"Percent": 0, "AtLeast": 3, "Window": "2m0s", "Held": []}


async def test_a_check_that_flaps_shows_its_score(api: Api) -> None:
    report(api, "critical", 1, definition={"FlapScore": 5.5})
    for path in ("/v1/health/checks/web", "/v1/internal/page/problems"):
        assert [(one["FlapScore"], one.get("Definition", {})) for one in (await api.get(path)).json] == [(5.5, {})]
    ((why,),) = [one["Why"] for one in (await api.get(PASSING + "&explain")).json["Candidates"]]
    text = "check c flaps (score 5.5), and is held critical until it is stable: refused"
    assert why == {"Rule": "flapping", "Text": text}


async def test_marks_forged_by_an_agent_are_not_shown(api: Api) -> None:
    odd = {"toString": 1}  # the web UI could not print it
    report(api, "critical", 1, definition={"FlapScore": odd, "Guarded": odd})
    for path in ("/v1/health/service/web", "/v1/internal/page/problems", PASSING + "&explain"):
        answer = await api.get(path)
        assert answer.status == 200
        assert "toString" not in answer.text
        assert "Guarded" not in answer.text


async def test_guard_is_off_until_a_percentage_is_set(api: Api, capsys: Any) -> None:
    async def run(verb: str, *words: str) -> str:
        address = f"-http-addr={api.host}:{api.port}"
        assert await asyncio.to_thread(main, ["operator", "guard", verb, address, *words]) == 0
        return "".join(capsys.readouterr())

    async def left_after_an_outage() -> int:
        for status in ("passing", "critical"):
            report(api, status, 1, 2, 3, 4, 5)
        return len((await api.get(PASSING)).json)

    assert await left_after_an_outage() == 0
    assert "is off" in await run("status")
    assert "is off" in await run("set-config", "-window=2m")
    assert await left_after_an_outage() == 0
    assert "is off" not in await run("set-config", "-percent=50")
    assert await left_after_an_outage() == 2
