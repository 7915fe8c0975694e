"""The paths between machines: their delays, losses and cuts."""

from collections import Counter

from tests.sim.system.kernel.scheduler import Machine, kernel

LOCAL_DELAY_S = 0.00002
SITE_DELAY_S = (0.0001, 0.0005)


class Network:
    def __init__(self) -> None:
        self.machines: dict[str, Machine] = {}
        #: By source and destination: the number of faults that drop all packets in that direction.
        self.cuts: Counter[tuple[Machine, Machine]] = Counter()
        #: By machine: the share of its packets that are lost, and their additional delay.
        self.loss: dict[Machine, float] = {}
        self.lag_s: dict[Machine, float] = {}
        self.between_sites_s = 0.02

    def find(self, source: Machine, address: str) -> Machine | None:
        return source if address.startswith("127.") or address == "0.0.0.0" else self.machines.get(address)

    def reaches(self, source: Machine, target: Machine) -> bool:
        if source is target:
            return True
        is_up = source.is_on and target.is_on and source.has_address and target.has_address
        return is_up and not self.cuts.get((source, target))

    def delivers(self, source: Machine, target: Machine) -> bool:
        """Decide the fate of one packet."""
        if not self.reaches(source, target):
            return False
        if not self.loss or source is target:
            return True
        return kernel.rng.random() >= max(self.loss.get(source, 0), self.loss.get(target, 0))

    def delay_s(self, source: Machine, target: Machine) -> float:
        if source is target:
            return LOCAL_DELAY_S
        delay_s = kernel.rng.uniform(*SITE_DELAY_S) + self.lag_s.get(source, 0) + self.lag_s.get(target, 0)
        return delay_s if source.site == target.site else delay_s + self.between_sites_s


network = Network()
