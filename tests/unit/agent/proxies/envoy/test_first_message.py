"""The agent parses a whole xDS request only after it has authorized the client."""

import asyncio
from types import SimpleNamespace

import pytest
from grpclib import GRPCError, Status
from grpclib.client import Channel, UnaryUnaryMethod

from rostra.agent.proxies.envoy.ads import Ads
from rostra.agent.proxies.xds import protos
from rostra.wire.errors import Denied

METHOD = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"


async def refusal_of(data):
    """Send a first message to an agent that refuses every token, and return the gRPC error."""

    async def refuse(*_):
        raise Denied("ACL not found")

    configs = SimpleNamespace(revocations=SimpleNamespace(must_close=refuse))
    ads = Ads(SimpleNamespace(rights_of=refuse, configs=configs), is_own=False)
    server = await asyncio.get_running_loop().create_server(ads.protocol, "127.0.0.1", 0)
    async with server, Channel(*server.sockets[0].getsockname()) as channel:
        method = UnaryUnaryMethod(channel, METHOD, SimpleNamespace, protos.RESPONSE[True])
        with pytest.raises(GRPCError) as raised:
            await method(SimpleNamespace(SerializeToString=lambda: data), metadata={"x-consul-token": "t"})
    return raised.value


async def test_large_message_is_refused_before_its_malformed_end_is_read():
    versions = dict.fromkeys(map(str, range(50_000)), "1")
    request = protos.REQUEST[True](node={"id": "web"}, initial_resource_versions=versions)
    assert (await refusal_of(request.SerializeToString() + b"\xfa")).status is Status.PERMISSION_DENIED


async def test_malformed_message_is_an_invalid_argument():
    assert (await refusal_of(b"\xfa" * 9)).status is Status.INVALID_ARGUMENT
