"""What an agent loads. Each test has an interpreter of its own: this one has loaded everything."""

import subprocess
import sys

AS_AN_AGENT = """
import sys
from rostra.agent import run
from rostra.runtime import log
run.import_parts()
log.get("agent").info("a first line")
"""


def printed(code: str) -> str:
    done = subprocess.run([sys.executable, "-c", AS_AN_AGENT + code], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def test_an_agent_with_all_its_routes_does_not_load_what_it_does_not_use() -> None:
    code = """
from rostra.agent.routes import all_routes
all_routes()
unused = "aiohttp.client structlog.stdlib greenlet urllib.request html tarfile ctypes lark re2 h2 grpclib"
unused += " rostra.connect_proxy.relay rostra.server.state.commands rostra.server.node.server_node"
print(*[name for name in unused.split() if name in sys.modules])
"""
    assert printed(code) == ""


def test_what_was_left_out_works_when_it_is_wanted() -> None:
    code = """
import rostra.agent.telemetry.outbox
from aiohttp.web_protocol import html_escape
print(html_escape("<"), sys.modules["html"].entities.name2codepoint["lt"])
"""
    assert printed(code) == "&lt; 60"


def test_whoever_shares_the_process_gets_the_whole_libraries() -> None:
    code = """
import structlog
from aiohttp import ClientSession
print(ClientSession.__name__, structlog.get_logger.__name__, structlog.stdlib.__name__)
"""
    assert printed(code) == "ClientSession get_logger structlog.stdlib"


def test_a_thread_that_wants_a_name_waits_for_the_one_that_loads_the_library() -> None:
    code = """
import structlog, threading
found = []
second = threading.Thread(target=lambda: found.append(structlog.get_logger.__name__))
def in_the_middle(event, given):
    if event == "exec" and "structlog/stdlib" in repr(given[0]) and not second.ident:
        second.start()
        second.join(0.1)
sys.addaudithook(in_the_middle)
structlog.configure
second.join()
print(*found)
"""
    assert printed(code) == "get_logger"
