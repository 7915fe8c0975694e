"""Reading or writing one intention or ACL object does the same work however many others are stored."""

import asyncio
import re
import sys
import time
import uuid
from collections import Counter

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from rostra.server.state.access.acl import SetPolicy, SetRole, SetToken
from rostra.server.state.access.auth_method import SetBinding, SetMethod
from rostra.server.state.mesh.intention import SetIntention
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster
from tests.support.cluster.call_counts import COUNTED, is_called_by_duty, is_in

pytestmark = pytest.mark.slow

STORED = 200
ID = r"[0-9a-f-]{36}"
KEY = ec.generate_private_key(ec.SECP256R1())
CONFIG = {
    "JWTValidationPubKeys": [KEY.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()],
    "JWTSupportedAlgs": ["ES256"],
}
PERMISSIONS = ({"Action": "allow", "HTTP": {"PathPrefix": "/"}},)


class Client:
    """Sends requests, and counts the lines that agent and server execute for each."""

    def __init__(self, api):
        self.api = api
        self.lines = Counter()
        self.step = ""

    async def __call__(self, method, path, body=None, *, status=200, token=MANAGEMENT_TOKEN):
        self.step = f"{len(self.lines)}: {method} {re.sub(ID, 'ID', path)}"
        before = sys.gettrace()
        sys.settrace(self._trace)
        try:
            self.reply = await self.api.call(method, f"/v1/{path}", body, {"X-Consul-Token": token})
        finally:
            sys.settrace(before)
        assert self.reply.status == status, (method, path, self.reply.text)
        return self.reply.json if status == 200 else self.reply.text

    def _trace(self, frame, event, arg):
        if event == "call" and (not is_in(frame, COUNTED) or is_called_by_duty(frame)):
            return None
        self.lines[self.step] += 1
        return self._trace


async def use_intentions(ask):
    pair = "source=web&destination=db"
    deny = {"SourceName": "web", "DestinationName": "db", "Action": "deny"}
    by_id = "connect/intentions/" + (await ask("POST", "connect/intentions", deny))["ID"]
    assert "duplicate" in await ask("POST", "connect/intentions", deny | {"SourceName": "WEB"}, status=500)
    assert (await ask("GET", by_id))["SourceName"] == "web"
    assert await ask("GET", f"connect/intentions/check?{pair}") == {"Allowed": False}
    await ask("PUT", by_id, deny | {"Action": "allow"})
    assert await ask("GET", f"connect/intentions/check?{pair}") == {"Allowed": True}
    await ask("PUT", f"connect/intentions/exact?{pair}", {"Permissions": PERMISSIONS})
    assert (await ask("GET", f"connect/intentions/exact?{pair}"))["Permissions"]
    assert len((await ask("GET", "connect/intentions/match?by=source&name=web"))["web"]) == 1
    await ask("DELETE", by_id)
    await ask("GET", by_id, status=404)
    await ask("PUT", f"connect/intentions/exact?{pair}", deny)
    await ask("DELETE", "connect/intentions/exact?source=WEB&destination=DB")
    await ask("GET", f"connect/intentions/exact?{pair}", status=404)
    entry = {"Kind": "service-intentions", "Name": "cache", "Sources": [{"Name": "web", "Action": "allow"}]}
    await ask("PUT", "config", entry)
    assert len((await ask("GET", "config/service-intentions/cache"))["Sources"]) == 1
    await ask("DELETE", "config/service-intentions/cache")


async def store_intentions(write):
    await write(SetIntention("api", f"db-{n}", "allow") for n in range(STORED))
    await write(SetIntention(f"web-{n}", "db", "", permissions=PERMISSIONS) for n in range(STORED))


async def use_acls(ask):
    made = {"Name": "web", "Rules": 'service "web" { policy = "read" }'}
    policy = (await ask("PUT", "acl/policy", made))["ID"]
    await ask("PUT", f"acl/policy/{policy}", made | {"Description": "changed"})
    assert await ask("GET", "acl/policy/name/web") == await ask("GET", f"acl/policy/{policy}")
    links = {"Policies": [{"ID": policy, "Name": "web"}]}
    role = (await ask("PUT", "acl/role", {"Name": "web", "Policies": [{"Name": "web"}]}))["ID"]
    assert (await ask("PUT", f"acl/role/{role}", {"Name": "web", **links}))["Policies"] == links["Policies"]
    assert await ask("GET", "acl/role/name/web") == await ask("GET", f"acl/role/{role}")
    links["Roles"] = [{"ID": role, "Name": "web"}]
    token = await ask("PUT", "acl/token", {"Policies": [{"Name": "web"}], "Roles": [{"Name": "web"}]})
    accessor = token["AccessorID"]
    await ask("PUT", f"acl/token/{accessor}", links)
    assert links.items() <= (await ask("GET", f"acl/token/{accessor}")).items()
    assert links.items() <= (await ask("GET", "acl/token/self", token=token["SecretID"])).items()
    assert [one["AccessorID"] for one in await ask("GET", f"acl/tokens?policy={policy}")] == [accessor]
    assert [one["ID"] for one in await ask("GET", f"acl/roles?policy={policy}")] == [role]
    await ask("DELETE", "acl/token/" + (await ask("PUT", f"acl/token/{accessor}/clone"))["AccessorID"])

    await ask("PUT", "acl/auth-method", {"Name": "ci", "Type": "jwt", "Config": CONFIG})
    assert (await ask("GET", "acl/auth-method/ci"))["Type"] == "jwt"
    binding = {"AuthMethod": "ci", "BindType": "role", "BindName": "web"}
    rule = "acl/binding-rule/" + (await ask("PUT", "acl/binding-rule", binding))["ID"]
    assert await ask("PUT", rule, binding) == await ask("GET", rule)
    login = {"AuthMethod": "ci", "BearerToken": jwt.encode({"iat": int(time.time())}, KEY, "ES256")}
    logged_in = await ask("POST", "acl/login", login, token="")
    assert logged_in["Roles"] == links["Roles"]
    await ask("POST", "acl/logout", token=logged_in["SecretID"])
    await ask("DELETE", rule)
    await ask("DELETE", "acl/auth-method/ci")

    await ask("DELETE", f"acl/policy/{policy}")
    assert ask.reply.headers["X-Rostra-Warning"] == f"role web, token {accessor} had it"
    await ask("DELETE", f"acl/role/{role}")
    assert ask.reply.headers["X-Rostra-Warning"] == f"token {accessor} had it"
    await ask("DELETE", f"acl/token/{accessor}")


async def store_acls(write):
    ids = [str(uuid.UUID(int=100 + n)) for n in range(STORED)]
    await write(SetPolicy(one, {"name": f"p-{one}"}) for one in ids)
    await write(SetRole(one, {"name": f"r-{one}", "policies": (one,)}) for one in ids)
    await write(SetToken(one, {"roles": (one,)}, secret=one) for one in ids)
    await write(SetMethod(f"m-{one}", {"type": "jwt", "config": CONFIG}) for one in ids)
    await write(SetBinding(one, {"method": f"m-{one}", "bind_type": "role", "bind_name": "x"}) for one in ids)


def grown(few, many):
    """The requests that execute at least one more line for each stored object."""
    return {step: (few[step], lines) for step, lines in many.items() if lines >= few[step] + STORED}


@pytest.mark.parametrize(("use", "store"), [(use_intentions, store_intentions), (use_acls, store_acls)])
async def test_one_access_does_not_visit_the_other_objects(tmp_path, monkeypatch, use, store):
    monkeypatch.setattr("rostra.server.methods.login.TOGETHER_S", 0.0)
    async with acl_cluster(tmp_path) as (server, (api,)):

        async def lines_per_request():
            client = Client(api)
            await use(client)
            return client.lines

        # A request also handles what the previous one changed, so the first run at each size is not comparable.
        await use(Client(api))
        few = await lines_per_request()
        await store(lambda commands: asyncio.gather(*map(server.node.own_write, commands)))
        await use(Client(api))
        # Background work can only add lines, so the lowest count of each request decides.
        many = await lines_per_request()
        for _ in range(5):
            if not grown(few, many):
                break
            many &= await lines_per_request()
        assert grown(few, many) == {}
