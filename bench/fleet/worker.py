"""A process of simulated agents on real sockets, started by `real.py`.

It reads commands for its `Crowd` as JSON lines and answers each with one line. The first line names its agents. It
exits when its standard input closes.
"""

import asyncio
import gc
import json
import os
import sys
from dataclasses import replace
from typing import Any

import uvloop

from bench.fleet.crowd import Crowd
from bench.fleet.layout import Layout, address_of, name_of
from bench.fleet.light import SPEAKER, LightAgent, Tally, lighten
from bench.fleet.tokens import with_token
from rostra.agent.config import load
from rostra.runtime.observability import log as logging
from rostra.wire.transport import scheduler


class Loop(uvloop.Loop):
    """An event loop that connects from the current agent's own address."""

    async def create_connection(self, factory: Any, host: Any = None, port: Any = None, **how: Any) -> Any:
        if host is not None and (agent := SPEAKER.get(None)) is not None:
            how["local_addr"] = (agent.node.config.bind_addr, 0)
        return await super().create_connection(factory, host, port, **how)


def gather(layout: dict[str, Any], numbers: list[int], config_file: str, directory: str, joins: list[str]) -> Crowd:
    common = load([f"-config-file={config_file}", f"-data-dir={directory}", "-bind=127.0.0.1", "-retry-interval=1s"])

    def make(number: int, tally: Tally) -> LightAgent:
        name = name_of(number)
        address = address_of(number)
        config = replace(
            common,
            node_name=name,
            data_dir=f"{directory}/{name}",
            bind_addr=address,
            advertise_addr=address,
            dns_addrs=(address,),
            retry_join=(joins[number % len(joins)],),
        )
        return LightAgent(number, with_token(config, number) if layout["has_acls"] else config, tally)

    return Crowd(Layout(**layout), numbers, make)


async def obey() -> None:
    loop = asyncio.get_running_loop()
    orders = asyncio.StreamReader(limit=64 << 20)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(orders), sys.stdin)
    # A real agent has a whole scheduler budget to itself. Here, one budget would be shared by all agents.
    unhurried = scheduler.Scheduler(loop.call_soon, turn_s=0.05, backlog_s=0.05, slice_s=0.05, backlog_every_turns=1)
    scheduler._of_loop[loop] = dict.fromkeys((scheduler.GENERAL, scheduler.CLUSTER), unhurried)
    crowd = gather(**json.loads(await orders.readline()))
    while line := await orders.readline():
        order, arguments = json.loads(line)
        print(json.dumps(await getattr(crowd, order)(**arguments)), flush=True)


if __name__ == "__main__":
    logging.configure("warn")
    gc.set_threshold(100_000, 20, 1000)
    lighten(dials_at_once=8)
    try:
        Loop().run_until_complete(obey())
    except Exception as error:
        sys.excepthook(type(error), error, error.__traceback__)
    os._exit(0)  # a graceful shutdown of 500 agents would take longer than the run
