"""A listener starts although the alias to which it was bound has become invalid."""

import asyncio
from contextlib import ExitStack, contextmanager

import pytest
import uvloop

from rostra.agent.proxies.envoy.admin import short_path
from rostra.agent.proxies.envoy.supervision import resets
from rostra.agent.proxies.supervision import unit_conditions
from tests.support.waiting import eventually


async def serve_resets(directory):
    async with resets.Resetter(lambda: None).serving(directory):
        await asyncio.Event().wait()


@pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize(
    ("module", "serve"),
    [(resets, serve_resets), (unit_conditions, unit_conditions.publish_conditions)],
    ids=["resets", "unit"],
)
def test_listener_starts_if_another_file_takes_the_descriptor_of_its_alias(tmp_path, monkeypatch, loop, module, serve):
    @contextmanager
    def reused_at_once(path):
        with short_path(path) as short:
            yield short
        files.enter_context(open(__file__))  # noqa: SIM115

    async def start():
        serving = asyncio.create_task(serve(tmp_path / "envoy"))
        await eventually(lambda: serving.done() or any(one.is_socket() for one in tmp_path.rglob("*")))
        if serving.done():
            serving.result()
        _, writer = await asyncio.open_unix_connection(next(one for one in tmp_path.rglob("*") if one.is_socket()))
        writer.close()
        serving.cancel()

    (tmp_path / "envoy").mkdir()
    monkeypatch.setattr(module, "short_path", reused_at_once)
    with ExitStack() as files, asyncio.Runner(loop_factory=loop) as runner:
        runner.run(start())
