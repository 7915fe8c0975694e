from rostra.server.state.discovery.catalog import Deregister
from rostra.server.state.discovery.coordinate import Coordinates, UpdateCoordinates

VEC = (0.1, *7 * (0.0,))


def test_coordinate_is_deleted_with_its_node(log, reloaded):
    log.register("N1")
    log.register("n2")
    before = log.index_of(Coordinates())
    log.do(UpdateCoordinates((("n1", VEC, 1.5, 0.0, 1e-5), ("n2", VEC, 1.5, 0.0, 1e-5), ("nope", VEC, 1.5, 0.0, 1e-5))))
    written = log.index_of(Coordinates())
    assert written > before
    for store in (log.store, log.replayed(), reloaded(log.store)):
        assert [(key, row.node) for key, row in store.evaluate(Coordinates()).rows()] == [("n1", "N1"), ("n2", "n2")]
    log.do(Deregister("N1"))
    assert list(log.ask(Coordinates())) == ["n2"]
    assert log.index_of(Coordinates()) > written
