"""Repeats a starting node's request to join with its join token (`token_join.py`), until a server admits the node.

The join port accepts only members, so the node cannot ask other agents for servers yet. It tries the hosts of
`retry_join` as servers instead, besides the servers that the token lists.
"""

import asyncio
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from rostra.agent.cluster.membership.discovery import Discovery
from rostra.agent.cluster.membership.join import parse_address
from rostra.agent.cluster.membership.token_join import join
from rostra.agent.settings.table import Config
from rostra.runtime.concurrency.backoff import Backoff
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability import log as logging
from rostra.runtime.tls.join_token import JoinToken
from rostra.wire.errors import Conflict, NoLeader
from rostra.wire.values.address import host_port

log = logging.get("join")

FIRST_PAUSE_S = 1.0
PAUSE_MAX_S = 5.0


async def join_unless_stopped(config: Config, token: JoinToken, stop_signals: Sequence[int]) -> bool:
    """Join the cluster. Return False if one of the signals arrives first. Raises RostraError.

    This must be the event loop's main task, which the signals cancel.
    """
    loop = asyncio.get_running_loop()
    joining = asyncio.current_task()
    assert joining is not None
    for number in stop_signals:
        loop.add_signal_handler(number, joining.cancel)
    try:
        log.info("joined the cluster", role=await _keep_trying(config, token))
    except asyncio.CancelledError:
        return False
    finally:
        for number in stop_signals:
            loop.remove_signal_handler(number)
    return True


def server_addresses(joins: Iterable[str], token: JoinToken, server_port: int) -> list[str]:
    """Return the hosts of these join addresses, with the ports of the token's servers and this node's server port."""
    ports = sorted({server_port, *(parse_address(address)[1] for address, _ in token.servers)} - {0})
    return [host_port(parse_address(address)[0], port) for address in joins for port in ports]


async def _keep_trying(config: Config, token: JoinToken) -> str:
    """Return the node's role once it has joined. A server's refusal of the token is final."""
    began = time.monotonic()
    backoff = Backoff(FIRST_PAUSE_S, min(PAUSE_MAX_S, config.retry_interval_s))
    failures = logging.RateLimited(log, config.retry_interval_s)
    directory = Path(config.data_dir)
    wanted = {"node_id": config.node_id, "datacenter": config.datacenter, "address": config.advertise_addr}
    async with Tasks("first join") as tasks:
        discovery = Discovery(tasks, config.retry_interval_s)
        while True:
            joins = [*config.retry_join, *config.start_join, *await discovery.addresses(config.join_sources)]
            others = server_addresses(joins, token, config.server_port)
            try:
                answer = await join(token, directory, config.node_name, others=others, **wanted)
                return str(answer["role"])
            except (NoLeader, Conflict) as e:  # a name that is in use becomes free when its node fails
                if (directory / "tls" / "issued.pem").exists():
                    raise  # the node has joined before, so its token has probably expired
                if config.start_join:
                    raise NoLeader(f"{e.message} (-retry-join would keep trying)") from None
                if config.retry_max and time.monotonic() - began >= config.retry_max * config.retry_interval_s:
                    raise NoLeader(f"cannot join any server within retry_max intervals: {e.message}") from None
                failures.warn("cannot join; retrying", reason=e.message)
            await asyncio.sleep(backoff.next_s())
