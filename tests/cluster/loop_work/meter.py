"""Counts the lines that each of Rostra's functions executes in one step of the event loop."""

import asyncio
import importlib
import inspect
import os
import pkgutil
import re
import sys
import time
import traceback
from collections import Counter
from contextlib import contextmanager

import rostra
from rostra.runtime.concurrency.slices import in_slices
from tests.support import clock

#: The slicing clock advances this much per line. That is 400 times too slow, so that little data fills a slice.
LINE_S = 20e-6
#: The CPU clock, which limits filters, advances at a realistic rate.
LINE_CPU_S = 50e-9
#: Constants with such names count the rows of a slice. They are lowered to ROWS, so that little data fills a slice.
ROW_LIMITS = re.compile(
    r"_?(SLICE(_[A-Z]{2,})?|(BATCH|CHUNK|COPIED|JOIN|PAGE|PART)_(ROWS|KEYS|LOSSES)|(FREED_|ROWS_|SENT_)?AT_ONCE|STEP_WORK"
    r"|(DRAINED|RUN)_ITEMS|CATCH_UP_ROWS_MAX|SORTED_TOKENS_MAX)"
)
ROWS = 20

#: Finalizers are not measured, because they also run for the objects of earlier cases.
_FINALIZER = ".__del__"
_SOURCE = os.path.dirname(rostra.__file__) + "/"
_TESTS = os.path.dirname(__file__) + "/test_"


class Meter:
    """Replaces the slicing clocks with a count of lines. Install it before any node starts.

    The functions in `inclusive` are also charged for the functions that they call.
    """

    def __init__(self, monkeypatch, inclusive=()):
        #: The stack depth of each function that has executed many lines in a step.
        self.depths = Counter()
        self._inclusive = inclusive
        self._charged = None  # the running inclusive function, and its frame
        self._charged_frame = None
        self.lines = 0
        self._in_step = {}
        self._most = None
        self._tracers = {}
        self._codes = []  # keeps the keys of `_tracers` unique
        run = asyncio.Handle._run
        monkeypatch.setattr(asyncio.Handle, "_run", lambda handle: self.step(run, handle))
        _replace(monkeypatch, "perf_counter", lambda: self.lines * LINE_S)
        _replace(monkeypatch, "thread_time", lambda: self.lines * LINE_CPU_S)
        _shorten_slices(monkeypatch)

    @contextmanager
    def measuring(self):
        """Yield a counter that receives, for each function, the most lines that it executes in one later step."""
        self._most = Counter()
        try:
            yield self._most
        finally:
            self._most = None

    def step(self, work, *arguments):
        """Run one step. No time passes meanwhile, so that tracing causes no timeout."""
        most = self._most
        before = sys.gettrace()
        clock.set_stopped(True)
        if most is not None:
            sys.settrace(self._on_call)
        try:
            return work(*arguments)
        finally:
            sys.settrace(before)
            clock.set_stopped(False)
            for function, lines in self._in_step.items():
                if not function.endswith(_FINALIZER):
                    most[function] = max(most[function], lines)
            self._in_step.clear()
            self._charged = self._charged_frame = None

    def _on_call(self, frame, event, argument):
        try:
            return self._tracers[id(frame.f_code)]
        except KeyError:
            self._codes.append(frame.f_code)
            return self._tracers.setdefault(id(frame.f_code), self._tracer(frame.f_code))

    def _tracer(self, code):
        if not code.co_filename.startswith((_SOURCE, _TESTS)):
            return None
        function = f"{code.co_filename.removeprefix(_SOURCE)}:{code.co_qualname.partition('.<locals>')[0]}"
        in_step = self._in_step

        def count(frame, event, argument):
            self.lines += 1
            charged = self._charged or function
            in_step[charged] = lines = in_step.get(charged, 0) + 1
            if lines == 256:
                self.depths[charged] = len(list(traceback.walk_stack(frame)))

        def count_inclusive(frame, event, argument):
            if self._charged is None:
                self._charged, self._charged_frame = function, frame
            count(frame, event, argument)
            if event == "return" and frame is self._charged_frame:
                self._charged = self._charged_frame = None

        return count_inclusive if function in self._inclusive or function.endswith(_FINALIZER) else count


def _modules():
    """Import all modules of a node first: a later import would keep a replaced value beyond the test."""
    for package in ("agent", "server"):
        for found in pkgutil.walk_packages([_SOURCE + package], f"rostra.{package}."):
            if not found.name.endswith("__main__"):
                importlib.import_module(found.name)
    return [module for name, module in list(sys.modules.items()) if name.startswith("rostra.")]


def _shorten_slices(monkeypatch):
    for module in _modules():
        for name, value in list(vars(module).items()):
            if isinstance(value, int) and value > ROWS and ROW_LIMITS.fullmatch(name):
                monkeypatch.setattr(module, name, ROWS)
    monkeypatch.setattr(in_slices, "__defaults__", (ROWS, *in_slices.__defaults__[1:]))
    for budget in ("rostra.runtime.concurrency.slices.BUDGET_S", "rostra.runtime.concurrency.slices.SLICE_S"):
        monkeypatch.setattr(budget, 100 * LINE_S)  # a step for each row would make the test slow
    monkeypatch.setattr("rostra.server.node.watch_queue._MARKS_AT_ONCE", 2 * ROWS)
    monkeypatch.setattr("rostra.agent.proxies.snapshots.watch_set.ROWS_MAX", ROWS)
    monkeypatch.setattr("rostra.wire.transport.scheduler.FLOOD_PAUSE_S", 0.0)  # the slicing clock stands during a pause


def _replace(monkeypatch, name, fake):
    """Replace a function of `time`, also where it was imported by name or is a constructor's default."""
    real = getattr(time, name)
    modules = _modules()
    monkeypatch.setattr(time, name, fake)
    for module in modules:
        for attribute, value in list(vars(module).items()):
            if value is real:
                monkeypatch.setattr(module, attribute, fake)
            elif inspect.isclass(value) and inspect.isfunction(init := value.__init__):
                if any(one is real for one in init.__defaults__ or ()):
                    defaults = tuple(fake if one is real else one for one in init.__defaults__)
                    monkeypatch.setattr(init, "__defaults__", defaults)
                for key, one in (init.__kwdefaults__ or {}).items():
                    if one is real:
                        monkeypatch.setitem(init.__kwdefaults__, key, fake)
