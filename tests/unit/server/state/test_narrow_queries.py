"""Indexes and running totals agree with a scan of all rows, after any writes and refusals."""

import random
from contextlib import suppress

from rostra.acl.intention import decide
from rostra.mesh.entries import size_of
from rostra.server.state.mesh.intention import DeleteIntention, Intentions, IntentionsFor, SetIntention
from rostra.wire.errors import RostraError
from tests.support.store_servers import StoreServers

NAMES = ("web", "WEB", "db", "Db", "api", "*")


def stores_after_random_writes():
    chance = random.Random(7)
    servers = StoreServers()
    for _ in range(300):
        pair = chance.choice(NAMES), chance.choice(NAMES)
        permission = {"Action": "deny", "HTTP": {"PathPrefix": "/" * chance.choice((1, 9, 100_000))}}
        commands = (
            DeleteIntention(*pair),
            SetIntention(*pair, chance.choice(("allow", "deny")), "x" * chance.randrange(9), id=chance.choice("abc")),
            SetIntention(*pair, "", permissions=(permission,) * chance.randrange(1, 3)),
        )
        with suppress(RostraError):  # a duplicate, or too large: rolled back
            servers.apply(chance.choice(commands))
        yield servers.store


def test_the_size_of_a_destination_is_that_of_all_its_intentions():
    for store in stores_after_random_writes():
        tables = store.tables
        assert tables.intention_sizes.keys() == tables.intentions_for.keys()
        for destination, size in tables.intention_sizes.items():
            rows = [row for row in tables.intentions.rows.values() if row.destination.lower() == destination]
            assert size.source_chars == sum(32 + len(row.source + row.description) for row in rows)
            permissions = tuple(row.permissions for row in rows if row.permissions)
            assert (1 + size.permission_values, size.permission_chars) == size_of(permissions)


def test_a_narrowed_query_has_exactly_the_rows_that_it_selects_and_decides_the_same():
    chance = random.Random(8)
    for store in stores_after_random_writes():
        source = chance.choice(NAMES)
        destination = chance.choice(NAMES)
        everything = store.tables.intentions.rows
        deciding = IntentionsFor(destination, source)
        for query in (Intentions(id="a"), Intentions(pair=(source, destination)), Intentions(source=source), deciding):
            # A watch calls `row` for every key that changes.
            selected = [(key, row) for key in sorted(everything) if (row := query.row(store.view(), key))]
            assert store.evaluate(query).rows() == selected
        narrowed, whole = ([row for _, row in store.evaluate(q).rows()] for q in (deciding, IntentionsFor(destination)))
        assert decide(source, destination, narrowed, False) == decide(source, destination, whole, False)
