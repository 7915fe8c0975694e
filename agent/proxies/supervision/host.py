"""The parts of an agent that this package uses. `Agent` has them all, but is in a higher layer."""

from typing import Protocol

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.interface import Servers
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.flows.collector import FlowCollector
from rostra.agent.proxies.snapshots.leaf import Leaves
from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs
from rostra.agent.registration.local import LocalAgent


class ProxyHost(Protocol):
    servers: Servers
    results: Results
    local: LocalAgent
    leaves: Leaves
    proxies: ProxyConfigs
    envoys: Envoys
    flows: FlowCollector
