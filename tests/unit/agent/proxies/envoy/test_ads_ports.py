"""The Unix sockets on which the agent serves xDS, on both event loops."""

import asyncio
from types import SimpleNamespace

import pytest
import uvloop

from rostra.agent.proxies.envoy.admin import ADS_SOCKET, short_path
from rostra.agent.proxies.envoy.ads_ports import AdsPorts
from tests.support.waiting import PATIENCE, eventually

HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
SETTINGS_FRAME = 4


async def first_frame_type(path):
    with short_path(path) as short:
        reader, writer = await asyncio.open_unix_connection(short)
    try:
        writer.write(HTTP2_PREFACE)
        async with asyncio.timeout(10 * PATIENCE):
            return (await reader.readexactly(9))[3]
    finally:
        writer.close()


@pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_xds_is_served_in_a_directory_whose_path_is_too_long_for_a_socket(tmp_path, loop):
    directory = tmp_path / ("d" * 120)
    directory.mkdir()

    async def serve_and_connect():
        envoys = SimpleNamespace(is_in_use=asyncio.Event(), directory=directory)
        envoys.is_in_use.set()
        ports = AdsPorts(envoys)
        try:
            await eventually((directory / ADS_SOCKET).is_socket)
            return await first_frame_type(directory / ADS_SOCKET)
        finally:
            await ports.stop()

    with asyncio.Runner(loop_factory=loop) as runner:
        assert runner.run(serve_and_connect()) == SETTINGS_FRAME
