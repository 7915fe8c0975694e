"""Two deliberate leaks for each proxy, which the churn test must find: a dict of strings, and a reference cycle."""

from types import ModuleType

names: dict[str, str] = {}


class Cycle:
    def __init__(self) -> None:
        self.itself = self


def plant(module: ModuleType) -> None:
    if module.__name__ != "rostra.agent.proxies.snapshots.leaf":
        return
    follow = module.Leaves.follow

    def follow_and_leak(leaves, service, *args, **named):
        names[service] = service
        Cycle()
        return follow(leaves, service, *args, **named)

    module.Leaves.follow = follow_and_leak
