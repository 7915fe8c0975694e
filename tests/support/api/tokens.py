"""Requests to the HTTP API with an ACL token."""


async def call(api, secret, method, path, body=None):
    return await api.call(method, f"/v1/{path}", body, {"X-Consul-Token": secret})
