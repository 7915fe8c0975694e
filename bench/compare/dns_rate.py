"""Measures the rate of DNS queries over UDP at a client agent, with dnsperf."""

import re
import shlex
import socket
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from random import Random

from dnslib import DNSRecord

from bench.compare import programs, teams
from bench.compare.cluster import Dataset, Place
from bench.compare.samples import Run, Sample, Sampler, nonzero, percentile
from bench.compare.side import Side
from bench.compare.updates import steady_updates
from bench.processes import DNS, Failure, cpu_s

_QUERIES_PREPARED = 50_000
_TIMEOUT_S = 5
_PROBE_EVERY_S = 0.01
#: The share of the updates that may be overdue at the end of a run. With more, the two sides had different loads.
_LATE_SHARE_MAX = 0.05


@dataclass(frozen=True, slots=True)
class DnsRate:
    """64 outstanding queries for these services at random, while the leader receives `updates_per_s` check updates."""

    services: Sequence[int]
    record_type: str
    dataset: Dataset
    updates_per_s: int = 0

    @contextmanager
    def __call__(self, side: Side) -> Iterator[Sampler]:
        cluster = side.cluster
        cluster.load(self.dataset)

        def sample(run: Run) -> Sample:
            address = cluster.node(Place.CLIENT).address
            pids = cluster.pids()
            items = Random(run.number).choices(self.services, k=_QUERIES_PREPARED)
            names = [f"{teams.service(item)}.service.consul" for item in items]
            if not self.updates_per_s:
                return self._query(address, names, run, pids)
            with steady_updates(cluster.leader().address, self.updates_per_s, run.directory.name) as updates:
                started = time.monotonic()
                found = self._query(address, names, run, pids)
                elapsed_s = time.monotonic() - started
            late = updates.late if updates.late > updates.done * _LATE_SHARE_MAX else 0
            errors = found.errors | nonzero(failed_updates=updates.failed, late_updates=late)
            return replace(found, errors=errors, details=found.details | {"updates_per_s": updates.done / elapsed_s})

        yield sample

    def _query(self, address: str, names: list[str], run: Run, pids: list[int]) -> Sample:
        queries = run.directory / "queries"
        queries.write_text("".join(f"{name} {self.record_type}\n" for name in names))
        command = [str(programs.find("dnsperf")), "-s", address, "-p", str(DNS), "-d", str(queries)]
        command += ["-l", str(run.duration_s), "-c", "8", "-q", "64", "-t", str(_TIMEOUT_S)]
        before_s = cpu_s(pids)
        with ThreadPoolExecutor(1) as pool:
            probing = pool.submit(self._probe, address, names[::-1], run.duration_s)
            output = programs.output(command, timeout_s=run.duration_s + 60)
            used_s = cpu_s(pids) - before_s
            latencies_ms, empty = probing.result()
        completed, rate, errors = parse_dnsperf(output)
        return Sample(
            value=rate,
            p99_ms=percentile(latencies_ms, 99),
            cpu_us=used_s / completed * 1e6,
            errors=errors | nonzero(empty=empty),
            command=shlex.join(command),
        )

    def _probe(self, address: str, names: list[str], duration_s: int) -> tuple[list[float], int]:
        """Return the latencies of queries sent beside dnsperf's, and how many responses had no record.

        dnsperf reports no percentiles, and does not look into responses.
        """
        latencies_ms = []
        empty = 0
        end = time.monotonic() + duration_s
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
            udp.settimeout(_TIMEOUT_S)
            udp.connect((address, DNS))
            for name in names:
                query = DNSRecord.question(name, self.record_type).pack()
                if (sent := time.monotonic()) > end:
                    break
                udp.send(query)
                empty += udp.recv(4096)[6:8] == b"\0\0"  # the header's count of answers
                latencies_ms.append((time.monotonic() - sent) * 1000)
                time.sleep(_PROBE_EVERY_S)
        return latencies_ms, empty


def parse_dnsperf(output: str) -> tuple[int, float, dict[str, int]]:
    """Return the number of completed queries, their rate, and the errors."""

    def number(label: str) -> float:
        found = re.search(rf"{label}\s+([\d.]+)", output)
        return float(found[1]) if found else 0

    if not (completed := int(number("Queries completed:"))):
        raise Failure(f"dnsperf completed no query:\n{output[-1000:]}")
    errors = nonzero(lost=int(number("Queries lost:")), status=completed - int(number("NOERROR")))
    return completed, number("Queries per second:"), errors
