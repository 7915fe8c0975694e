"""Entry point of the agent: read the configuration and open the HTTP ports, and only then import the rest (`run.py`).

Clients are refused until the ports are open, so keep the imports of this module and of `config/` small.
"""

import sys
from collections.abc import Sequence
from functools import partial

from rostra.agent.config import ConfigErrors, load
from rostra.agent.http.server import sockets
from rostra.agent.process import restarts
from rostra.runtime.observability import log_queue
from rostra.runtime.observability.escape import escape
from rostra.runtime.process import core_dumps, stored_sockets


def main(argv: Sequence[str]) -> int:
    """Run `rostra agent`. Return the exit status: 0 after a stop signal, non-zero if the agent could not start."""
    log_queue.protect_streams()
    core_dumps.disable()
    stored_sockets.take_over()
    try:
        config = load(argv)
    except ConfigErrors as e:
        for problem in e.problems:
            print(escape(f"rostra agent: {problem}"), file=sys.stderr)
        return 1
    if not stored_sockets.IS_AWAITED:
        stored_sockets.set_deadline(restarts.clients_may_wait_s(config))
    if stored_sockets.left_s():
        sockets.open_early(config)
    from rostra.agent.run import run_agent

    return run_agent(config, partial(load, argv))
