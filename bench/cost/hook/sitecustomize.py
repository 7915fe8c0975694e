"""Count the calls and bytecodes of each Python process that has this directory on its `PYTHONPATH`.

A process keeps four integers in the mapped file `$ROSTRA_COST_DIR/PID`: its calls, its bytecodes, the benchmark's
request to start counting, and its acknowledgment. Timers and all that they wake are not counted.
"""

import mmap
import os
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

import uvloop

CALLS, BYTECODES, ENABLED, STARTED = range(4)
#: A shorter delay is part of a request, such as the wait for a batch.
TIMER_MIN_S = 0.005

with open(os.path.join(os.environ["ROSTRA_COST_DIR"], str(os.getpid())), "w+b") as file:
    file.truncate(32)
    counts = memoryview(mmap.mmap(file.fileno(), 32)).cast("q")

real_call_later = uvloop.Loop.call_later
real_call_soon = uvloop.Loop.call_soon


def count_call(frame: FrameType, event: str, argument: Any) -> Any:
    if frame.f_globals is globals():
        return None
    counts[CALLS] += 1
    frame.f_trace = count_bytecode
    frame.f_trace_lines = False
    frame.f_trace_opcodes = True
    return count_bytecode


def count_bytecode(frame: FrameType, event: str, argument: Any) -> Any:
    if event == "opcode":
        counts[BYTECODES] += 1
    return count_bytecode


def run_uncounted(callback: Callable[..., object], *arguments: Any) -> None:
    sys.settrace(None)
    try:
        callback(*arguments)
    finally:
        if counts[ENABLED]:
            counts[STARTED] = 1
            sys.settrace(count_call)


def call_later(loop: uvloop.Loop, delay: float, *call: Any, context: Any = None) -> Any:
    if delay >= TIMER_MIN_S:
        call = (run_uncounted, *call)
    return real_call_later(loop, delay, *call, context=context)


def call_soon(loop: uvloop.Loop, *call: Any, context: Any = None) -> Any:
    if not sys.gettrace():
        call = (run_uncounted, *call)
    return real_call_soon(loop, *call, context=context)


uvloop.Loop.call_later = call_later
uvloop.Loop.call_soon = call_soon
threading.settrace(count_call)
# Time slices use this clock. Neither tracing nor a busy machine may end them early.
time.perf_counter = lambda: time.monotonic() / 1000
