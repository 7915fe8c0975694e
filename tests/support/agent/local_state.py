"""An agent's local services and checks, without servers."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from rostra.agent.registration.local import LocalAgent


@asynccontextmanager
async def agent(data_dir: Path | None = None, **options: Any) -> AsyncIterator[LocalAgent]:
    options = {"random": lambda: 0.0, "port_is_busy": lambda address, port: False, **options}
    local = LocalAgent(node="n", data_dir=data_dir, **options)
    await local.start()
    try:
        yield local
    finally:
        await local.stop()


def statuses(local: LocalAgent) -> dict[str, str]:
    return {i: c.row.status for i, c in local.checks.items()}
