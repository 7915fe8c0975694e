"""Creates and tries ACL tokens at real sites."""

from tests.support.hosts.init import Host
from tests.support.hosts.rebuild import api_of


def status_of(host: Host, secret: str) -> int:
    return api_of(host).get(f"/v1/acl/token/self?token={secret}").status


def new_token(host: Host, admin: str) -> dict[str, str]:
    reply = api_of(host).put(f"/v1/acl/token?token={admin}", {"ServiceIdentities": [{"ServiceName": "web"}]})
    assert reply.status == 200, reply.text
    return dict(reply.json())
