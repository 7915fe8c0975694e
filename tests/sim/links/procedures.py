"""One run in which an operator links, removes, promotes, follows, restores, rebuilds and upgrades sites at random.

Clients create and revoke tokens and allows between and during these procedures, links are cut, and servers restart.
Some tokens are global tokens of logins. The operator blocks tokens, and deletes auth methods, at any site. At the end,
the operator makes every site follow one primary, and all must converge.

An upgrade raises the feature level, and runs no older code. A seed also fails unless:

- a revoked token or allow is valid again at a site only after a forced command that listed it for that site. The oracle
  counts two exceptions: a site on its own needs no `-force` to restore an allow, and a rebuild cannot list what no
  reachable site knows;
- a blocked token stays refused, and a site that acknowledges the deletion of an auth method accepts none of its tokens;
- a secondary whose primary works is not switched, one that is only behind does not stop, and an upgrade changes no
  primary.
"""

from hashlib import sha256
from itertools import count

from rostra.server.federation.link.site_card import link_fields
from rostra.server.state.access.acl import BeginAcls, DeleteToken, SetToken
from rostra.server.state.access.auth_method import DeleteMethod, SetMethod
from rostra.server.state.federation.lineage import writer_of
from rostra.server.state.federation.link import ACCEPTED
from rostra.server.state.federation.link_admission import BY_TOKEN, AdmitLink, RemoveLink
from rostra.server.state.federation.local_override import BlockToken
from rostra.server.state.federation.primary import has_reached_primary, secondaries
from rostra.server.state.mesh.intention import DeleteIntention, SetIntention
from rostra.wire.feature_level import LEVEL, OLDEST_LEVEL
from rostra.wire.methods.primary import PRIMARY_FOLLOW, PRIMARY_PROMOTE
from tests.sim.links.operated_site import OperatedSite
from tests.sim.links.revocations import Revocations, secret_of
from tests.sim.links.site import WideNetwork

PROCEDURES = 6
#: The operator's attempts to bring all sites together at the end, and the pause after each.
REPAIRS_MAX = 12
REPAIR_S = 1.5
#: No key is ever fetched, because a login here only writes its token.
GLOBAL_METHOD = {"type": "jwt", "locality": "global", "config": {"JWKSURL": "https://sso.invalid/keys"}}


class Procedures:
    def __init__(self, world, seed):
        self.world = world
        self.chance = chance = world.chance
        self.oracle = Revocations(world)
        self.counts = self.oracle.counts
        self._network = WideNetwork(world, chance.choice((0.002, 0.02)), "")
        self.sites = {
            name: OperatedSite(
                world, self._network, self.oracle, name, chance.choices((OLDEST_LEVEL, LEVEL), (3, 7))[0]
            )
            for name in ["dc1", "dc2", "dc3"][: chance.choice((2, 3, 3))]
        }
        self._cut = set()
        self._revocation_of = {}  # the command, by grant
        self._tokens_of_method = {}
        self._numbers = count()
        self._has_gone_back = False  # a procedure may have left some site with newer data than its primary

    def play(self):
        steps = [self._set_up, *[self._step] * PROCEDURES, self._converge]
        for step in steps:
            if self.world.violation is None:
                step()
                self._check()

    @property
    def fault_count(self):
        return sum(number for name, number in self.counts.items() if name.startswith("fault"))

    def clear(self):
        for site in self.sites.values():
            site.clear()

    def _set_up(self):
        for site in self.sites.values():
            site.machine.start()
        for site in self.sites.values():
            site.start()
            site.run(site.node.own_write(BeginAcls(sha256(site.id.encode()).hexdigest())))
        primary, *others = self.sites.values()
        for _ in range(8):
            self._grant(primary)
        for _ in range(2):
            self._log_in(primary)
        for site in others:
            self._link(primary, site)
        self._wait(2.5)
        for site in self.sites.values():
            site.save()

    def _step(self):
        chance = self.chance
        events = (self._write, self._partition, self._heal, self._restart, self._save, self._upgrade_one)
        for event in chance.choices(events, (8, 3, 3, 1, 2, 2), k=3):
            event()
        self._block()
        self._wait(chance.choices((0.05, 0.7, 6.0), (4, 5, 1))[0])
        procedures = (self._relink, self._remove, self._promote, self._follow, self._restore, self._rebuild)
        (procedure,) = chance.choices(procedures, (2, 1, 4, 4, 2, 2))
        if procedure not in (self._relink, self._remove):
            for site in self.sites.values():  # the manual says to finish an upgrade first
                self._upgrade(site)
        if chance.random() < 0.3:
            self.world.after(0.3 * chance.random() ** 2, self._write)
        self.world.note("", f"OPERATOR {procedure.__name__}")
        procedure()
        self._wait(0.6)
        if chance.random() < 0.4:
            self._delete_method()

    def _check(self):
        self.oracle.check()
        for name, site in self.sites.items() if self.world.violation is None else ():
            if not self._has_gone_back and site.replication()["is_ahead"]:
                self.world.violated("a secondary that is only behind does not stop", f"{name}: {site.replication()}")

    def _wait(self, seconds):
        self.world.run(lambda: False, self.world.now + seconds)

    def _running(self):
        return [site for site in self.sites.values() if site.leader() is not None]

    def _note(self, site, what, detail=""):
        self.counts[what] += 1
        self.world.note(site.datacenter, f"OPERATOR {what} {detail}")

    # -- clients and faults

    def _write(self):
        """Revoke a grant, and perhaps create one, at each site that takes such writes."""
        for site in self._running():
            if site.node.followed:
                continue
            if valid := sorted(self.oracle.valid[site.datacenter]):
                grant = self.chance.choice(valid)
                self.oracle.requested.add(grant)
                self.world.note(site.datacenter, f"CLIENT revokes {grant}")
                site.spawn(site.node.own_write(self._revocation_of[grant], hold_s=0))
            if self.chance.random() < 0.3:
                self._grant(site)

    def _log_in(self, site):
        """Create an auth method with global tokens, and the token of one login."""
        method = f"m{next(self._numbers)}"
        name = f"g{next(self._numbers)}"
        self._tokens_of_method[method] = [name]
        self._revocation_of[f"token {name}"] = DeleteToken(name)
        site.run(site.node.own_write(SetMethod(method, GLOBAL_METHOD), hold_s=0))
        site.run(site.node.own_write(SetToken(name, {"method": method}, secret=secret_of(name)), hold_s=0))

    def _delete_method(self):
        site = self.chance.choice(self._running())
        if site.node.tables.level < LEVEL:
            return
        method = self.chance.choice(sorted(self._tokens_of_method))
        accessors = self._tokens_of_method[method]
        present = [one for one in accessors if one in site.node.tables.tokens.rows]
        self.oracle.requested.update(f"token {one}" for one in accessors)
        is_done = site.run(site.node.own_write(DeleteMethod(method), hold_s=0)) is not None
        self._note(site, f"delete an auth method: {'done' if is_done else 'refused'}", method)
        if is_done:
            self.oracle.method_was_deleted(site.datacenter, site.node.store, present)
        if not site.node.followed:
            self._log_in(site)

    def _block(self):
        site = self.chance.choice(self._running())
        tokens = sorted(row.accessor for row in site.node.tables.tokens.rows.values() if row.hash)
        if not tokens:
            return
        accessor = self.chance.choice(tokens)
        if site.run(site.node.own_write(BlockToken(accessor), hold_s=0)) is not None:
            self._note(site, "block", accessor)
            self.oracle.blocked[site.datacenter].add(accessor)

    def _grant(self, site):
        name = f"g{next(self._numbers)}"
        if self.chance.random() < 0.5:
            command = SetToken(name, {}, secret=secret_of(name))
            self._revocation_of[f"token {name}"] = DeleteToken(name)
        else:
            command = SetIntention(name, "db", "allow")
            revocations = (DeleteIntention(source=name, destination="db"), SetIntention(name, "db", "deny"))
            self._revocation_of[f"intention {name} => db (allow)"] = self.chance.choice(revocations)
        site.spawn(site.node.own_write(command, hold_s=0))

    def _partition(self):
        """Cut one link, or all links of a site. Half of the time, the connections are reset too."""
        site, *others = self.chance.sample(self._running(), self.chance.randint(2, len(self.sites)))
        self._cut_off(site, others, is_reset=self.chance.random() < 0.5)

    def _cut_off(self, site, others, *, is_reset):
        self._note(site, "fault: partition", [other.datacenter for other in others])
        for other in others:
            hosts = site.machine.name, other.machine.name
            for end in self._network.connections(*hosts) if is_reset else ():
                end._reset()
                end.peer._reset()
            for path in (hosts, hosts[::-1]):
                if path not in self._cut:
                    self._cut.add(path)
                    self._network.block(*path)

    def _heal(self):
        self.world.note("", "OPERATOR heals the network")
        for path in sorted(self._cut):
            self._network.unblock(*path)
        self._cut.clear()

    def _restart(self):
        site = self.chance.choice(self._running())
        self._note(site, "fault: restart")
        site.restart()

    # -- procedures

    def _save(self):
        self.chance.choice(self._running()).save()

    def _upgrade_one(self):
        self._upgrade(self.chance.choice(self._running()))

    def _upgrade(self, site):
        if site.level < LEVEL:
            self._note(site, f"upgrade from level {site.level}")
            followed = site.node.followed
            site.level = LEVEL
            site.restart()
            if site.node.followed != followed:
                self.world.violated("an upgrade keeps the primary", site.datacenter)

    def _link(self, a, b):
        cards = {site: site.run(site.federation.connections.card()) for site in (a, b)}
        for here, there in ((a, b), (b, a)):
            row = here.node.tables.links.get(there.datacenter)
            if row is None or row.state not in ACCEPTED:
                self._note(here, "link", there.datacenter)
                here.run(here.node.own_write(AdmitLink(there.datacenter, link_fields(cards[there]), BY_TOKEN, True)))

    def _relink(self):
        self._link(*self.chance.sample(self._running(), 2))

    def _remove(self):
        site, other = self.chance.sample(self._running(), 2)
        self._note(site, "remove", other.datacenter)
        site.run(site.node.own_write(RemoveLink(other.datacenter, force=True)))

    def _promote(self):
        candidates = [site for site in self._running() if site.node.followed]
        if not candidates:
            return
        site = self.chance.choice(candidates)
        if self.chance.random() < 0.3:  # as when a site is split off
            self._cut_off(site, [self.sites[site.node.followed]], is_reset=True)
        settled = {other: other.node.followed for other in candidates if other is not site and self._is_served(other)}
        reply = self._command(site, PRIMARY_PROMOTE, may_force=self.chance.random() < 0.85)
        if reply is None or not reply["done"] or reply["handed_over"]:
            return
        for other, primary in settled.items():
            self.counts["secondaries with a working primary at a forced promotion"] += 1
            if other.node.followed != primary and not self.sites[primary].node.followed:
                self.world.violated("a secondary whose primary works is not switched", other.datacenter)

    def _is_served(self, site):
        """Return True if a secondary receives its primary's changes at this moment."""
        primary = self.sites[site.node.followed]
        is_connected = primary.leader() is not None and (site.machine.name, primary.machine.name) not in self._cut
        return is_connected and site.run(site.federation.replication.secondary.catch_up(0.3))

    def _follow(self):
        if primaries := [site for site in self._running() if not site.node.followed]:
            primary = self.chance.choice(primaries)
            site = self.chance.choice([site for site in self._running() if site is not primary])
            self._make_follow(site, primary, may_force=self.chance.random() < 0.6)

    def _make_follow(self, site, primary, *, may_force):
        self._has_gone_back |= site.node.followed != primary.datacenter
        self._command(site, PRIMARY_FOLLOW, may_force=may_force, datacenter=primary.datacenter)

    def _command(self, site, method, *, may_force, **arguments):
        """Run `link promote` or `link follow`, and if that is refused, perhaps again with -force."""
        for force in (False, True)[: 1 + may_force]:
            reply = site.call(method, force=force, **arguments)
            if reply is None:
                outcome = "failed"
            elif reply["done"]:
                outcome = "done"
            else:
                outcome = "needs force"
            self._note(site, f"{method}{' -force' * force}: {outcome}", (arguments, reply))
            if force and outcome == "done":
                self._has_gone_back = True
                self.oracle.consent(reply.get("sites", ()))
            if outcome != "needs force":
                break
        return reply

    def _restore(self):
        site = self.chance.choice([site for site in self._running() if site.snapshots])
        snapshot = self.chance.choice(site.snapshots)
        keep = self.chance.choice(((), (), ("acl",)))
        self._has_gone_back = True
        for force in (False, True)[: self.chance.choice((1, 2, 2))]:
            was_alone = self._is_alone(site)
            reply = site.restore(snapshot, keep=keep, force=force)
            is_alone = was_alone or self._is_alone(site)
            if reply is None:
                outcome = "failed"
            elif reply["index"]:
                outcome = "done"
            else:
                outcome = "needs force"
            self._note(site, f"restore{' -force' * force}{' of a site on its own' * is_alone}: {outcome}", reply)
            if outcome == "done":
                if force:
                    self.oracle.consent(reply["sites"])
                elif is_alone:  # an allow comes back without -force, but must be listed
                    for name, lost, returning, _ in reply["sites"][:1]:
                        self.oracle.consent([(name, lost, [one for one in returning if one.startswith("intention ")])])
                return

    @staticmethod
    def _is_alone(site):
        return not has_reached_primary(site.node.tables) and not secondaries(site.node.tables)

    def _rebuild(self):
        site = self.chance.choice([site for site in self._running() if site.snapshots])
        snapshot = self.chance.choice(site.snapshots)
        self._note(site, "fault: loss of a site", snapshot.origin.at_index)
        self._has_gone_back = True
        site.machine.kill()
        if self.chance.random() < 0.4:
            self._promote()
        self.rebuild(site, snapshot)

    def rebuild(self, site, snapshot):
        revoked = {name: set(grants) for name, grants in self.oracle.revoked.items()}
        rebuild, findings = site.prepare_rebuild(snapshot)
        if findings is None:
            return
        if findings.primary:
            outcome = "takes the primary's data"
        elif findings.needs_force:
            outcome = "-force"
        else:
            outcome = "done"
        self._note(site, f"rebuild: {outcome}", findings)
        self.oracle.consent(findings.sites)
        tables = rebuild.tables
        compared = [
            revoked[link.name] & self.oracle.revoked[link.name]
            for link in tables.links.rows.values()
            if link.is_datacenter
            and link.name not in findings.unreached
            and writer_of(self.sites[link.name].node.tables).federation_id == writer_of(tables).federation_id
        ]
        self.oracle.rebuilt(site.datacenter, tables, snapshot.revoked, compared)
        self.oracle.blocked[site.datacenter] = set(snapshot.blocked)
        site.install(rebuild)
        site.start()

    # -- the end

    def _converge(self):
        self._heal()
        for site in self.sites.values():
            self._upgrade(site)
        for _ in range(REPAIRS_MAX):
            self._wait(REPAIR_S)
            self._check()
            if self.world.violation is not None:
                return
            sites = self._running()
            primary = max(sites, key=lambda site: (not site.node.followed, writer_of(site.node.tables).epoch))
            if primary.node.followed:
                self._command(primary, PRIMARY_PROMOTE, may_force=True)
            apart = [site for site in sites if site is not primary and not self._has_data_of(site, primary)]
            if not apart:
                return
            for site in apart:
                self._link(primary, site)
                if site.node.followed != primary.datacenter or site.replication()["problem"]:
                    self._make_follow(site, primary, may_force=True)
        states = [(name, writer_of(site.node.tables), site.replication()) for name, site in self.sites.items()]
        self.world.violated("converges after the operator's repairs", str(states))

    def _has_data_of(self, site, primary):
        is_replicating = site.node.followed == primary.datacenter and site.replication()["is_running"]
        return is_replicating and self.oracle.valid[site.datacenter] == self.oracle.valid[primary.datacenter]
