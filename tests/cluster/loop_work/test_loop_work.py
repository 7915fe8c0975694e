"""No step of the server's or the agent's event loop grows with the data, for any read route or command.

Each case runs at two sizes. It fails if any function executes more lines in one step at the large size: about one more
for each added object. Comparing each function finds a cheap loop even if another, constant step is longer.

The test cannot see work inside one C call or library (`sorted`, `list`, `json.dumps`, msgpack, garbage collection), in
other threads, or in periodic tasks. It multiplies stored objects, not clients, links or an agent's own services. Routes
with a `limit` are read with a small one.

`ROSTRA_CASES=REGEX` runs only the cases with a matching name, such as `GET kv/` or `session.destroy`.
"""

import os
import re
from types import SimpleNamespace
from urllib.parse import parse_qs, urlsplit

import pytest

from rostra.agent.api import routes
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.routing import Route, json_response
from rostra.server.state.commands import COMMANDS
from rostra.server.state.federation.link import LinkRow
from rostra.server.state.key_value import kv
from rostra.server.state.membership.cluster import RaiseLevel
from rostra.server.state.store import Store
from rostra.wire.feature_level import LEVEL
from tests.cluster.loop_work import data, exceptions, reads, writes
from tests.cluster.loop_work.meter import Meter
from tests.cluster.loop_work.site import running_site
from tests.support.entries import encode_entry
from tests.support.state.samples import CLUSTER, SAMPLES

pytestmark = [pytest.mark.slow]

SMALL = 70
LARGE = 320
#: A function grows if one of its steps has this many more lines. A time slice has fewer.
GROWTH_LINES = 0.9 * (LARGE - SMALL)
EXCEPTED = exceptions.LIMITED
SELECTED = os.environ.get("ROSTRA_CASES", "")


@pytest.fixture
def meter(monkeypatch):
    return Meter(monkeypatch, inclusive=EXCEPTED)


async def test_no_step_grows_with_the_data(meter, tmp_path):
    small, large = await measure_all(meter, tmp_path / "first", SELECTED)
    grown = growth(meter, small, large)
    suspects = [case for case, functions in grown.items() if set(functions) - EXCEPTED.keys()]
    if suspects and not SELECTED:
        # Background work can fall into any case, and in an equal run into the same one. Growth with the data also
        # repeats if these cases run alone.
        pattern = f"^({'|'.join(map(re.escape, suspects))})$"
        small_again, large_again = await measure_all(meter, tmp_path / "second", pattern)
        for case in suspects:
            small[case] |= small_again[case]
            large[case] &= large_again[case]
    if report := describe_unexpected(meter, small, large):
        pytest.fail("\n".join(["The lines executed in one step grow with the data:", *report]), pytrace=False)
    if not SELECTED:
        # Only the first run counts: a case that runs alone lacks the data that earlier cases have added.
        unneeded = sorted(EXCEPTED.keys() - {name for functions in grown.values() for name in functions})
        assert not unneeded, f"remove these from exceptions.py: {unneeded}"


async def test_an_unsliced_route_and_command_are_named(meter, tmp_path, monkeypatch):
    added = SimpleNamespace(ROUTES=[Route("GET", "/v1/unsliced", unsliced_route, at_servers)])
    monkeypatch.setattr(routes, "_MODULES", (*routes._MODULES, added))
    monkeypatch.setattr(kv.DeleteKey, "apply", unsliced_command)
    monkeypatch.setattr(data, "commands", lambda size: (kv.SetKey(str(n), b"") for n in range(size)))
    cases = [case for case in reads.all_reads() if case.path in ("unsliced", "status/leader")]
    cases.append(writes.Write("kv.delete", kv.DeleteKey("a")))
    found = growth(meter, *[await measure(meter, tmp_path, size, cases) for size in (SMALL, LARGE)])
    assert f"{__file__}:unsliced_route" in found.pop("GET unsliced")
    assert found == {"kv.delete": [f"{__file__}:unsliced_command"]}


def test_every_important_parameter_has_an_example():
    for route in reads.read_routes():
        used = {
            name
            for one in reads.examples_of(route)
            for name in parse_qs(urlsplit(one.path).query, keep_blank_values=True)
        }
        assert reads.IMPORTANT_PARAMETERS.intersection(route.query or ()) <= used, route.path


def test_every_command_has_an_example_or_needs_none():
    with_example = {word for case in writes.EXAMPLES for word in case.name.split()}
    assert {command.kind for command in COMMANDS} - with_example == set(writes.WITHOUT_EXAMPLE.split())


async def unsliced_route(request, agent):
    found = await agent.results.fetch(kv.KeyNames(""), token=request.token)
    return json_response([key.upper() for key in found.rows])


def unsliced_command(command, tx):
    return len([key for key in tx.tables.kv.rows if key])


async def measure_all(meter, directory, pattern):
    """Return the results of the matching cases at both sizes."""
    cases = [case for case in (*reads.all_reads(), *writes.EXAMPLES) if re.search(pattern, case.name)]
    found = [
        await measure(meter, directory, size, cases) | measure_samples(meter, size, pattern) for size in (SMALL, LARGE)
    ]
    assert found[0], f"no case matches {pattern}"
    return found


async def measure(meter, directory, size, cases):
    """Return, for each case, the most lines that each function executed in one step."""
    found = {}
    async with running_site(directory / str(size), size) as site:
        for case in cases:
            try:
                await site.forget()
                await case.prepare(site)
                await site.settle()
                with meter.measuring() as found[case.name]:
                    await site.settle()
                    await case.run(site)
                    await site.settle()
            except Exception as error:
                error.add_note(f"in the case {case.name!r} at size {size}")
                raise
    return found


def measure_samples(meter, size, pattern):
    """Measure the golden sample of every command. Their fake certificates would stop a server, so only a store runs."""
    assert SAMPLES.keys() == {command.kind for command in COMMANDS}
    if not any(re.search(pattern, f"sample {kind}") for kind in SAMPLES):
        return {}
    store = Store()
    store.tables.links.put("dc9", LinkRow("dc9", cluster_id=CLUSTER))
    given = (SAMPLES["cluster.bootstrap"], RaiseLevel(LEVEL), SAMPLES["acl.begin"], *data.commands(size))
    data.load(lambda entries: store.apply_all(entries)[0], CLUSTER, given)
    found = {}
    # The samples that delete the data come last.
    for kind in sorted(SAMPLES, key=lambda kind: kind in ("kv.delete-tree", "state.stage", "state.replace")):
        entries = [encode_entry(SAMPLES[kind], cluster_id=CLUSTER)]
        with meter.measuring() as found[f"sample {kind}"]:
            while not (results := meter.step(store.apply_all, entries)[0]):
                pass
        assert results[0][0] == "ok", (kind, results)
    return {name: lines for name, lines in found.items() if re.search(pattern, name)}


def describe_unexpected(meter, small, large):
    return [
        f"{case}: " + ", ".join(f"{name} ({small[case][name]} -> {large[case][name]})" for name in unexpected[:8])
        for case, functions in growth(meter, small, large).items()
        if (unexpected := [name for name in functions if name not in EXCEPTED])
    ]


def growth(meter, small, large):
    """Return the functions that grow in each case, in the order of their stack depth."""
    found = {}
    for case, most in large.items():
        if functions := [name for name, lines in most.items() if lines - small[case][name] >= GROWTH_LINES]:
            found[case] = sorted(functions, key=lambda name: meter.depths[name])
    return found
