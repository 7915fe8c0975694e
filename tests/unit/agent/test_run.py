"""The modules that an agent imports. Each test starts its own interpreter, since this one has imported everything."""

import subprocess
import sys

AS_AN_AGENT = """
import sys
from rostra.agent import run
from rostra.agent.wiring import running
from rostra.runtime.observability import log
log.get("agent").info("a first line")
"""


def printed(code: str) -> str:
    done = subprocess.run([sys.executable, "-c", AS_AN_AGENT + code], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def test_an_agent_with_all_its_routes_does_not_load_what_it_does_not_use() -> None:
    code = """
from rostra.agent.api.routes import all_routes
all_routes()
unused = "tarfile ctypes lark re2 h2 grpclib"
unused += " rostra.connect_proxy.relay rostra.server.state.commands rostra.server.node.server_node"
print(*[name for name in unused.split() if name in sys.modules])
"""
    assert printed(code) == ""
