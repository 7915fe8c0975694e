"""`make torture`: checks Rostra's promises while two or three ordinary events overlap, round after round.

The seed and a round's number decide its events (`schedule.py`, `events/`), but not how they interleave with requests.
Exit status 1 if a promise (`promises.py`) is broken, or if a kind of event never took effect. Network, mounts and
processes are private, and end with the run.
"""

import argparse
import itertools
import os
import signal
import sys
import tempfile
import textwrap
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from tests.support.isolation import INSIDE, require_namespaces
from tests.support.releases import VERSIONS
from tests.torture.events.operations import UPGRADE
from tests.torture.events.sabotage import SABOTAGE
from tests.torture.fleet import CLIENTS, missing_tools
from tests.torture.promises import Promise, Record
from tests.torture.regressions import SCHEDULES
from tests.torture.rounds import Rounds
from tests.torture.schedule import Event, draw
from tests.torture.workloads import CONSUL

SHOWN_VIOLATIONS = 12
#: A kind of event fails the run if it was injected this often, and never took effect.
ATTEMPTS_FOR_EFFECT = 3


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.torture", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10.0, help="start no round after this time")
    parser.add_argument("--seed", type=int, default=int.from_bytes(os.urandom(4), "big"))
    parser.add_argument("--round", type=int, action="append", help="run only this round; repeatable")
    parser.add_argument("--event", type=int, action="append", help="run only this event of a round; repeatable")
    parser.add_argument("--schedule", action="append", choices=[*SCHEDULES, SABOTAGE, "all"], help="run a named round")
    parser.add_argument("--release", default="", choices=VERSIONS, help="test a release instead of this checkout")
    parser.add_argument("--keep-going", action="store_true", help="go on after a broken promise")
    return parser.parse_args()


class Torture:
    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._began = time.monotonic()
        self._logs = Path(tempfile.gettempdir()) / f"rostra-torture-{options.seed}"
        self._rounds: Rounds | None = None
        self._totals: Counter[str] = Counter()
        self._outcomes: Counter[tuple[str, str]] = Counter()
        self._effective: Counter[str] = Counter()
        self._ineffective: Counter[str] = Counter()
        self._stalls_s: list[float] = []

    def run(self) -> int:
        try:
            for name, arguments, events in self._schedule():
                if not self._run_round(name, arguments, events) and not self._options.keep_going:
                    break
        except Exception:
            if self._rounds is not None:
                self._rounds.keep_logs(self._logs)
                print(f"logs: {self._logs}")
            raise
        finally:
            self._close_fleet()
        attempts = 1 if self._options.schedule else ATTEMPTS_FOR_EFFECT
        futile = [kind for kind, count in self._ineffective.items() if count >= attempts and not self._effective[kind]]
        self._print_totals(futile)
        return 1 if self._totals["violations"] or futile else 0

    def _schedule(self) -> Iterator[tuple[str, str, list[Event]]]:
        """Yield each round's name, the arguments that repeat it, and its events."""
        options = self._options
        if options.schedule:
            named = SCHEDULES | {SABOTAGE: [Event(SABOTAGE, CLIENTS[1], for_s=35)]}
            for name in SCHEDULES if "all" in options.schedule else options.schedule:
                yield name, f"--schedule={name}", named[name]
            return
        for number in options.round or itertools.count(1):
            if not options.round and self._minutes() >= options.minutes:
                return
            events = draw(options.seed, number, may_upgrade=not options.release)
            yield f"round {number}", f"--seed={options.seed} --round={number}", events

    def _run_round(self, name: str, arguments: str, events: list[Event]) -> bool:
        """Return whether all promises were kept."""
        numbered = [(n, event) for n, event in enumerate(events, 1) if n in (self._options.event or [n])]
        is_upgrade = any(event.kind == UPGRADE for _, event in numbered)
        if is_upgrade:
            self._close_fleet()
        if self._rounds is None:
            self._rounds = Rounds(VERSIONS[-1] if is_upgrade else self._options.release, self._options.seed)
            print(f"settings: {self._rounds.settings or 'the defaults'}", flush=True)
            self._rounds.start()
        print(f"{self._minutes():5.1f} min  {name}: {', '.join(event.kind for _, event in numbered)}", flush=True)
        record = self._rounds.run([event for _, event in numbered])
        violations = record.violations()
        self._totals.update(rounds=1, violations=len(violations), explained=record.explained_by_stalls())
        self._stalls_s += [for_s for _, for_s in record.stalls]
        if not violations:
            for _, text in record.timeline:
                if "no proof" in text or "stalled" in text:
                    print(f"{'':11}{text}", flush=True)
            return True
        logs = self._logs / name.replace(" ", "-")
        self._rounds.keep_logs(logs)
        release = f" --release={self._options.release}" if self._options.release else ""
        print(report(numbered, record))
        print(f"  To repeat it: python -m tests.torture {arguments}{release} [--event=N]\n  Logs: {logs}\n", flush=True)
        if any(violation.promise is Promise.RECOVERS for violation in violations):
            self._close_fleet()
        return False

    def _close_fleet(self) -> None:
        if self._rounds is None:
            return
        workloads = self._rounds.workloads
        self._outcomes += workloads.outcomes
        self._outcomes.update({("key requests", outcome): count for outcome, count in workloads.keys.outcomes.items()})
        self._outcomes.update(
            {("lock", "acquired"): workloads.locks.acquisitions, ("lock", "lost"): workloads.locks.losses}
        )
        self._effective += self._rounds.effective
        self._ineffective += self._rounds.ineffective
        self._rounds.close()
        self._rounds = None

    def _minutes(self) -> float:
        return (time.monotonic() - self._began) / 60

    def _print_totals(self, futile: list[str]) -> None:
        def listed(counts: dict[str, int]) -> str:
            return ", ".join(f"{name} {count}" for name, count in sorted(counts.items())) or "none"

        rows = {"events": listed(self._effective), "without effect": listed(self._ineffective)}
        for kind in sorted({kind for kind, _ in self._outcomes}):
            rows[kind] = listed({outcome: count for (each, outcome), count in self._outcomes.items() if each == kind})
        stalls = ", ".join(f"{for_s:.1f} s" for for_s in self._stalls_s)
        rows["machine stalls"] = f"{stalls}; they explain {self._totals['explained']} failures" if stalls else "none"
        rows["violations"] = str(self._totals["violations"]) + "".join(f"; {kind} never took effect" for kind in futile)
        print(f"torture: {self._totals['rounds']} rounds in {self._minutes():.1f} minutes, seed {self._options.seed}")
        for name, text in rows.items():
            print(textwrap.fill(text, 120, initial_indent=f"  {name:<16}", subsequent_indent=" " * 18))


def report(events: list[tuple[int, Event]], record: Record) -> str:
    """Describe a failed round: its first broken promise, its events, and a timeline with the first violations."""
    violations = record.violations()
    timeline = list(record.timeline)
    for violation in violations[:SHOWN_VIOLATIONS]:
        repeats = f" ({violation.count} times, until {violation.last:.1f} s)" if violation.count > 1 else ""
        detail = violation.detail.replace("\n", "\n" + " " * 14)
        timeline.append((violation.first, f"{violation.promise.name}: {violation.subject}{repeats}: {detail}"))
    lines = [f"\nBROKEN: {violations[0].promise.value}."]
    lines += [f"  Event {number}: {event}" for number, event in events]
    lines += [f"  {at_s:6.1f} s  {text}" for at_s, text in sorted(timeline)]
    if further := violations[SHOWN_VIOLATIONS:]:
        lines.append(f"  and {len(further)} more, of {', '.join(dict.fromkeys(each.promise.name for each in further))}")
    return "\n".join(lines)


def main() -> int:
    options = parse_options()
    if INSIDE not in os.environ and (reason := missing_tools()):
        sys.exit(f"cannot run: {reason}")
    sys.argv.append(f"--seed={options.seed}")
    require_namespaces("tests.torture")
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    lock_client = "rostra lock and consul lock" if CONSUL else "rostra lock alone, because ROSTRA_CONSUL_BIN is not set"
    print(f"torture: seed {options.seed}, with {lock_client}", flush=True)
    try:
        return Torture(options).run()
    except KeyboardInterrupt:
        print("interrupted; nothing was left behind")
        return 130


if __name__ == "__main__":
    sys.exit(main())
