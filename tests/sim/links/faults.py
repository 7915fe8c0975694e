"""The faults of a run with several sites: those of one cluster, and those between a site and the others."""

from tests.sim.faults import Faults
from tests.sim.links.site import Site


class SiteFaults(Faults):
    """Injects faults into one site and its links.

    Only a site with `may_move` changes its addresses. If both ends of a link did so, neither could find the other.
    """

    cluster: Site

    def __init__(self, site: Site, others: list[Site], *, may_move: bool) -> None:
        super().__init__(site)
        self._other_sites = others
        left_out = (self.remove_alone,) if may_move else (self.remove_alone, self.move_apart)
        self._kinds = (
            *(kind for kind in self._kinds if kind[0] not in left_out),
            (self.cut_link, 18),
            (self.cut_link_one_way, 14),
            (self.cut_some_servers, 14),
            (self.reset_link, 20),
            (self.cut_during_write, 40),
            (self.delay_link, 12),
            (self.restart_site, 10),
        )

    def _pairs(self) -> list[tuple[str, str]]:
        """Return (host here, host there) for all servers of this site and of a random other one."""
        other = self.chance.choice(self._other_sites)
        return [(here, there) for here in self.cluster.hosts for there in other.hosts]

    def _cut(self, pairs: list[tuple[str, str]]) -> None:
        """Drop packets, for less or more time than the servers need to notice."""
        seconds = self.chance.choice((0.3, 1.5, 3.5, 6.0)) * (0.8 + 0.4 * self.chance.random())
        self.world.note("net", f"drops for {seconds:.2f} s " + " ".join(f"{a}>{b}" for a, b in pairs))
        self._block(pairs, seconds)

    def _reset(self, pairs: list[tuple[str, str]]) -> bool:
        ends = [end for here, there in pairs for end in self.network.connections(here, there)]
        self.world.note("net", f"resets {len(ends)} connections between sites")
        for end in ends:
            end.cut()
        return bool(ends)

    def cut_link(self) -> bool:
        pairs = self._pairs()
        self._cut(pairs + _reversed(pairs))
        return True

    def cut_link_one_way(self) -> bool:
        self._cut(self._pairs())
        return True

    def cut_some_servers(self) -> bool:
        """Cut one server off from another site, so that it must hand requests off to its neighbours."""
        machine = self._victim()
        if machine is None:
            return False
        pairs = [pair for pair in self._pairs() if pair[0] == machine.name]
        self._cut(pairs + _reversed(pairs))
        return True

    def reset_link(self) -> bool:
        return self._reset(self._pairs())

    def cut_during_write(self) -> bool:
        """Cut the links when this site next applies another site's write, so that the response is lost."""

        def cut() -> None:
            if self._is_over:
                return
            pairs = [(a, b) for a in self.cluster.hosts for other in self._other_sites for b in other.hosts]
            if self.chance.random() < 0.4:
                self._cut(pairs)
            if self.chance.random() < 0.8:
                self._reset(pairs)

        self.cluster.oracle.on_remote_write = cut
        return True

    def delay_link(self) -> bool:
        pairs = self._pairs()
        paths = [self.network.path(*pair) for pair in pairs + _reversed(pairs)]
        slow_s = self.chance.choice((0.05, 0.2, 0.6))
        self.world.note("net", f"delays {pairs[0]} and its neighbours by {slow_s} s")
        for path in paths:
            path.slow_s = slow_s

        def undo() -> None:
            for path in paths:
                path.slow_s = 0.0

        self._undo_after(0.5 + 2.0 * self.chance.random(), undo)
        return True

    def restart_site(self) -> bool:
        """Crash all servers, and keep them down for longer than `crash_all` does."""
        down_s = 0.5 + 4.0 * self.chance.random() ** 2
        for machine in self.cluster.machines:
            if machine.server is not None:
                self._crash(machine, down_s + 0.5 * self.chance.random())
        return True

    def isolate_site(self, seconds: float) -> None:
        """Cut this site off from all others."""
        pairs = [(a, b) for a in self.cluster.hosts for other in self._other_sites for b in other.hosts]
        self.world.note("net", f"cut off {self.cluster.datacenter}")
        self._block(pairs + _reversed(pairs), seconds)


def _reversed(pairs: list[tuple[str, str]]) -> list[tuple[str, str]]:
    return [(b, a) for a, b in pairs]
