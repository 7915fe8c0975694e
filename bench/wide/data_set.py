"""The bulk of the data, around the named objects of `table/objects.py`. Every table grows with the scale."""

from collections.abc import Iterator
from typing import Any

from bench.compare import datasets, teams
from bench.compare.cluster import ComparedCluster
from bench.wide.table import objects
from bench.wide.table.steps import Http, post, put

SCALES = {"small": 1, "large": 20}
#: The counts at scale 1. `OTHERS` is the count of each further kind of object, such as policies or local services.
NODES = 100
KEYS = 1_000
OTHERS = 10


def load_catalog_and_keys(cluster: ComparedCluster, scale: int) -> None:
    """Write the nodes with an instance of `$service` each, services of three instances, and the keys."""
    nodes = [_node(number) for number in range(NODES * scale)]
    datasets.transact(cluster, [{"Node": {"Verb": "set", "Node": node}} for node in nodes])
    places = [(0, number, node) for number, node in enumerate(nodes)]
    for item in range(1, OTHERS * scale + 1):
        count = 2 if item == 1 else 3  # `$small_service` has its third instance on `$node`
        places += [(item, number, nodes[3 * item + number]) for number in range(count)]
    operations: list[dict[str, Any]] = []
    for item, number, node in places:
        operations += datasets.instance(item, teams.check(item, number) | {"Node": node["Node"]})
    datasets.transact(cluster, operations)
    datasets.write_keys(cluster, {teams.key(item): b"v" * teams.VALUE_BYTES for item in range(KEYS * scale)})


def other_objects(scale: int) -> Iterator[Http]:
    """Yield the requests that create all other objects. They follow the named objects and the catalog."""
    for number in range(OTHERS * scale):
        yield put("coordinate/update", Node=_node(number)["Node"], Coord=_coordinate(number))
    for number in range(OTHERS * scale):
        name = f"other{number:04}"
        service = teams.service(number + 2)
        yield put("acl/policy", Name=name, Rules=f'key_prefix "{name}/" {{ policy = "write" }}')
        yield put("acl/role", Name=name, Policies=[{"Name": name}])
        yield put("acl/token", Policies=[{"Name": name}])
        yield put("config", Kind="service-defaults", Name=service, Protocol="http")
        yield post("connect/intentions", SourceName=name, DestinationName=service, Action="allow")
        yield post("query", Name=name, Service={"Service": service})
        yield objects.session(name)
        yield objects.local_service(name)
        if number % 5 == 0:
            yield put("acl/auth-method", Name=name, Type="jwt", Config=objects.JWT_CONFIG)
            yield put("acl/binding-rule", AuthMethod=name, BindType="service", BindName=name)
            yield put(f"event/fire/{name}", "payload")


def _node(number: int) -> dict[str, Any]:
    high, low = divmod(number, 250)
    return {"Node": f"host{number:05}", "Address": f"127.62.{high}.{low + 1}", "Meta": {"rack": f"r{number % 20}"}}


def _coordinate(number: int) -> dict[str, Any]:
    """Return a coordinate whose distance from the named nodes grows with `number`."""
    return objects.COORDINATE | {"Vec": [0.001 * (number + 1), *objects.COORDINATE["Vec"][1:]]}
