"""DNS lookups and mesh calls from every host of a fleet to every service, for as long as faults are injected.

A failure is a violation, unless a fault has *excused* that kind of probe for its source or its target.
"""

from __future__ import annotations

import contextlib
import itertools
import random
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from dnslib import RCODE, DNSRecord

from tests.support.isolation import in_namespace
from tests.torture.facilities import LOOPBACK
from tests.torture.fleet import FleetHost

LOOKUP = "DNS lookups"
CALL = "mesh calls"
SUCCEEDED = "succeeded"
EXCUSED = "failed at a victim"
FAILED = "failed"
OUTCOMES = (SUCCEEDED, EXCUSED, FAILED)
DNS_PORT = 8600
TIMEOUT_S = 5.0
PAUSE_S = (0.3, 1.0)


def look_up(source: FleetHost, service: str) -> str:
    """Query a host's agent for a service. Return the addresses, or the response code if there are none."""
    with in_namespace(source.namespace, lambda: socket.socket(type=socket.SOCK_DGRAM)) as client:
        client.settimeout(TIMEOUT_S)
        client.connect((source.address, DNS_PORT))
        client.send(DNSRecord.question(f"{service}.service.consul").pack())
        response = DNSRecord.parse(client.recv(4096))
    return ",".join(str(record.rdata) for record in response.rr) or RCODE[response.header.rcode]


@dataclass
class Probe:
    kind: str
    source: FleetHost
    target: FleetHost
    #: The monotonic time at which the latest finished attempt began, and its error.
    latest: tuple[float, str] = (0.0, "")
    is_excused: bool = False
    outcomes: Counter[str] = field(default_factory=Counter)

    def __str__(self) -> str:
        return f"{self.kind} of {self.target.service} at {self.source.name}"

    def attempt(self) -> None:
        """Make one lookup, or one call on a new connection. Raises an exception if it fails."""
        if self.kind == LOOKUP:
            found = look_up(self.source, self.target.service)
            assert found == self.target.address, found
            return
        with self.source.socket() as connection, connection.makefile("rb") as reader:
            connection.settimeout(TIMEOUT_S)
            connection.connect((LOOPBACK, self.target.upstream_port))
            connection.sendall(b"\n")
            received = reader.readline()
        assert received == f"{self.target.service}\n".encode(), f"received {received!r}"


class Probes:
    """All probes. Each has its own thread, so that a victim does not delay the probes of other hosts."""

    def __init__(self, hosts: Sequence[FleetHost]) -> None:
        self._probes = [Probe(LOOKUP, *pair) for pair in itertools.product(hosts, hosts)]
        self._probes += [Probe(CALL, *pair) for pair in itertools.permutations(hosts, 2)]
        self._threads: list[threading.Thread] = []
        self._ending = threading.Event()
        self._failures: list[str] = []
        #: False during the startup, whose failures are not counted.
        self.is_counting = False

    def start(self, rng: random.Random) -> None:
        for probe in self._probes:
            thread = threading.Thread(target=self._repeat, args=(probe, random.Random(rng.random())), daemon=True)
            thread.start()
            self._threads.append(thread)

    def stop(self) -> None:
        self._ending.set()
        for thread in self._threads:
            thread.join()

    @contextlib.contextmanager
    def excuse(self, victim: FleetHost, *kinds: str) -> Iterator[None]:
        """Permit failures of these kinds of probe from and to one host."""
        excused = [probe for probe in self._probes if probe.kind in kinds and victim in (probe.source, probe.target)]
        for probe in excused:
            probe.is_excused = True
        try:
            yield
        finally:
            for probe in excused:
                probe.is_excused = False

    def all_succeed(self, since: float) -> bool:
        """Assert that the latest attempt of every probe began after this monotonic time, and succeeded."""
        for probe in self._probes:
            began, error = probe.latest
            assert not error, f"{probe}: {error}"
            assert began > since, f"{probe}: no response yet"
        return True

    def take_failures(self) -> list[str]:
        """Return the failures since the previous call that were not excused."""
        failures = self._failures[:]
        del self._failures[: len(failures)]
        return failures

    def outcomes(self, kind: str) -> Counter[str]:
        return sum((probe.outcomes for probe in self._probes if probe.kind == kind), Counter())

    def _repeat(self, probe: Probe, rng: random.Random) -> None:
        while not self._ending.wait(rng.uniform(*PAUSE_S)):
            began = time.monotonic()
            error = ""
            try:
                probe.attempt()
            except Exception as e:
                error = str(e) or repr(e)
            if self.is_counting:
                self._count(probe, error)
            probe.latest = (began, error)

    def _count(self, probe: Probe, error: str) -> None:
        if not error:
            probe.outcomes[SUCCEEDED] += 1
        elif probe.is_excused:
            probe.outcomes[EXCUSED] += 1
        else:
            probe.outcomes[FAILED] += 1
            self._failures.append(f"{time.strftime('%X')} {probe}: {error}")
