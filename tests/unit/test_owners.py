"""Every background task and thread is supervised: it is created by `runtime.service`, or is listed here.

The test reads the source. A new entry must say what observes the task's end, and what happens then.
"""

import ast
import functools
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
TREES = ("acl", "agent", "cli", "connect", "connect_proxy", "dns", "mesh", "runtime", "server", "wire")
MAKERS = {"create_task", "ensure_future", "Thread"}

#: (module, function): who sees the end.
SEEN = {
    ("runtime.concurrency.tasks", "start"): "the owner",
    ("agent.proxies.envoy.supervision.succession", "_first"): "awaits all, and raises the error of the first that ends",
    ("runtime.network.names", "_start_thread"): "gives each user of a lookup its outcome, whatever fails",
    ("runtime.concurrency.side_threads", "_start_thread"): "gives each caller its outcome, whatever fails",
    ("runtime.storage.background_writer", "_start_thread"): "reports a failed write; the thread's hook has the rest",
    ("runtime.observability.log_queue", "start"): "counts the lines that it cannot write, and never ends",
    ("runtime.process.systemd", "_postpone"): "drops a message that it cannot send, and ends with its backlog",
    ("runtime.process.lifeline", "watch"): "its last act is to end the process",
    ("connect_proxy.run", "_die_with"): "its last act is to end the process",
    ("connect_proxy.source", "start"): "the thread's hook ends the process",
    ("connect_proxy.flows", "_report"): "the thread's hook ends the process",
    ("connect_proxy.admin", "serve_admin"): "the thread's hook ends the process",
    ("connect.service", "__init__"): "the hook for threads of the application that imports it",
    ("cli.jobs.lock_signals", "fatal_signals_deferred"): "only waits for signals, and never ends",
    ("cli.jobs.handlers", "start"): "the thread's hook ends the process",
    ("cli.jobs.handlers", "_run_jobs"): "the thread's hook ends the process",
    ("cli.commands.data.lock", "_hold"): "its last act is to end the program that needs the lock",
    ("cli.commands.service_mesh.mesh_wait", "_in_background"): "its future gets the outcome, whatever fails",
    ("agent.run", "_serve"): "waited for by the same function",
    ("cli.doctor.examine", "_within"): "what it has not found in time is not known",
    ("agent.cluster.caching.row_set", "render"): "waited for by all who asked for the body",
    ("agent.cluster.caching.cache", "_read_by_stream"): "waited for by all who asked the question",
    ("agent.cluster.connection.sick_servers", "_compare"): "waited for or cancelled by the same function",
    ("agent.proxies.envoy.ads", "_feed"): "waited for by the same function: the stream ends, and Envoy calls again",
    ("agent.proxies.envoy.previous_versions", "save"): "logs a failed write; the next change starts it again",
    ("agent.registration.local", "done"): "waited for by the caller",
    ("agent.registration.local_files", "_commit"): "gives each who waits its outcome, whatever fails",
    ("agent.http.server.connection", "_wake"): "logs its own errors, and ends with its connection",
    ("agent.http.fast_path.fast_reads", "_ask"): "hands its connections to the ordinary way, whatever fails",
    ("server.ca.own_certificate", "_certify"): "waited for by the same function",
    ("server.federation.imports.exporter", "_take"): "waited for by the same function",
    ("server.federation.link.dialer", "_race"): "waited for by the same function",
    ("server.node.policies", "_start"): "waited for by the reads that need the policy; any request starts it again",
    ("server.raft.snapshotting", "_start"): "its end is the log's: a failure ends the process",
}


def makers(path: Path) -> Iterator[tuple[str, str, int]]:
    module = ".".join(path.relative_to(ROOT).with_suffix("").parts)

    def walk(node: ast.AST, function: str) -> Iterator[tuple[str, str, int]]:
        for child in ast.iter_child_nodes(node):
            inner = child.name if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef) else function
            if isinstance(child, ast.Call):
                name = child.func.attr if isinstance(child.func, ast.Attribute) else getattr(child.func, "id", "")
                if name in MAKERS:
                    yield module, function, child.lineno
            yield from walk(child, inner)

    source = path.read_text()
    if any(name in source for name in MAKERS):
        yield from walk(ast.parse(source), "")


@functools.cache
def found() -> list[tuple[str, str, int]]:
    return [maker for tree in TREES for path in sorted((ROOT / tree).rglob("*.py")) for maker in makers(path)]


def test_every_task_and_thread_is_supervised():
    unseen = [f"{module}:{line} in {function}" for module, function, line in found() if (module, function) not in SEEN]
    assert unseen == []


def test_list_of_supervised_tasks_has_no_stale_entries():
    assert SEEN.keys() - {(module, function) for module, function, _ in found()} == set()
