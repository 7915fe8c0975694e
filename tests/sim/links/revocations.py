"""The oracle of `procedures.py`: what was revoked at a site is valid there again only with an operator's consent.

A token that was blocked at a site stays refused there, whatever happens to it. Only the loss of that site ends a block.
"""

from collections import Counter, defaultdict

from rostra.server.node.authorizers import AclSettings, TokenAuthorizers
from rostra.server.state.access.acl import ANONYMOUS
from rostra.wire.caller import Caller
from rostra.wire.conventions.site_changes import SiteChanges
from rostra.wire.errors import Denied
from tests.sim.oracle import Oracle


def secret_of(accessor):
    return f"secret of {accessor}"


def is_accepted(store, accessor):
    """Return True if a server with this state accepts the token's secret."""
    try:
        TokenAuthorizers(lambda: store, AclSettings(), "").token(Caller(secret_of(accessor)))
    except Denied:
        return False
    return True


def grants_in(tables):
    """Name the tokens and allows of a state, as the lists of the commands do."""
    tokens = {f"token {accessor}" for accessor in tables.tokens.rows if accessor != ANONYMOUS}
    allows = (row for row in tables.intentions.rows.values() if row.action == "allow")
    return tokens | {f"intention {row.source} => {row.destination} (allow)" for row in allows}


class Revocations:
    """Follows the *grants* (tokens and allows) of every site. No client creates a grant twice."""

    def __init__(self, world):
        self._world = world
        self.counts = Counter()
        self.requested = set()  # the grants that a client has asked to revoke
        self.valid = defaultdict(set)  # by site, as are the next three
        self.revoked = defaultdict(set)
        self.blocked = defaultdict(set)  # AccessorIDs
        self._consented = defaultdict(set)
        self._revived = []  # (site, grant), until the running command has returned its list

    def observe(self, site, tables):
        valid = grants_in(tables)
        gone = (self.valid[site] - valid) & self.requested
        self.counts["revocations that took effect at a site"] += len(gone)
        self._revived += [(site, grant) for grant in sorted(valid & self.revoked[site])]
        self.revoked[site] = (self.revoked[site] | gone) - valid
        self.valid[site] = valid

    def observe_blocks(self, site, store):
        """Check the site's blocked tokens. Call this before `observe`."""
        for accessor in sorted(self.blocked[site]):
            if is_accepted(store, accessor):
                self._world.violated("a blocked token stays refused", f"token {accessor} works again in {site}")
            if accessor in store.tables.tokens.rows and f"token {accessor}" not in self.valid[site]:
                self.counts["blocked tokens that came back"] += 1

    def method_was_deleted(self, site, store, accessors):
        """Check an acknowledged deletion of an auth method, whose logins have created these tokens."""
        for accessor in accessors:
            if is_accepted(store, accessor):
                self._world.violated("a deleted auth method leaves no token", f"token {accessor} works in {site}")

    def consent(self, sites):
        """Accept the lists of a forced command. A site that is said to wait needs a command of its own."""
        for changes in (SiteChanges(*site) for site in sites):
            if not changes.waits:
                self._consented[changes.datacenter].update(changes.returning)

    def rebuilt(self, site, tables, revoked_in_snapshot, compared):
        """Check a rebuilt state. `compared` has the revocations of each reached site; the others are lost."""
        known = revoked_in_snapshot.union(*compared)
        self.counts["revocations that no compared site had at a rebuild"] += len(
            (self.revoked[site] - known) & grants_in(tables)
        )
        self.revoked[site] &= known
        self.valid[site] = set()
        self.observe(site, tables)
        self.revoked[site] &= revoked_in_snapshot

    def check(self):
        for site, grant in self._revived:
            if grant not in self._consented[site]:
                self._world.violated("a revocation is undone only with consent", f"{grant} is valid again in {site}")
            self._consented[site].discard(grant)
            self.counts["revocations undone with consent"] += 1
        self._revived.clear()


class StateObserver(Oracle):
    """Shows each new state of a site to `Revocations`. It has no model of indexes, which a restore makes jump."""

    def __init__(self, world, revocations, site):
        super().__init__(world)
        self._revocations = revocations
        self._site = site

    def applied(self, server_id, position, entries, results, store):
        new = entries[len(self.entries) - position : len(results)]  # the others are replayed after a restart
        self.entries += new
        if new and not store.is_partly_applied:
            self._revocations.observe_blocks(self._site, store)
            self._revocations.observe(self._site, store.tables)
        return position + len(results)
