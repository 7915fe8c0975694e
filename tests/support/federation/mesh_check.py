"""Services at real sites, and what `rostra mesh check` reports about them."""

import io
from contextlib import redirect_stdout

from rostra.cli.main import main
from tests.support.processes import Agent, eventually, free_port


def serve(agent: Agent, name: str, port: int, status: str = "passing") -> None:
    check = {"CheckID": name, "Name": "ready", "TTL": "1h", "Status": status, "DisableFlapDamping": True}
    sidecar = {"Port": free_port(agent.host), "Checks": [check], "Proxy": {"LocalServiceAddress": agent.host}}
    agent.api.done("/v1/agent/service/register", {"Name": name, "Port": port, "Connect": {"SidecarService": sidecar}})


def shows(agent: Agent, words: str, *expected: tuple[str, str], status: int = 2) -> None:
    """Wait until `mesh check` has this exit status, and for each pair a line with that start and that text."""

    def look() -> bool:
        with redirect_stdout(io.StringIO()) as out:
            code = main(["mesh", "check", f"-http-addr={agent.api.address}", *words.split()])
        lines = [" ".join(line.split()) for line in out.getvalue().splitlines()]
        for start, text in expected:
            assert any(line.startswith(start) and text in line for line in lines), out.getvalue()
        assert code == status, out.getvalue()
        return True

    eventually(f"mesh check {words} shows {expected}", look, 40, 0.2)
