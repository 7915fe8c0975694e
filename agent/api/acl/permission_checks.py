"""The handlers that report who has a permission, and why."""

from rostra.acl.rules import RESOURCES
from rostra.agent.context import Agent
from rostra.agent.http.routing import Request, Response, json_response, load_json
from rostra.wire.errors import BadRequest
from rostra.wire.methods.acl import ACL_EXPLAIN, ACL_WHO_CAN, Permission

_QUESTIONS_MAX = 64


async def authorize(request: Request, agent: Agent) -> Response:
    """Reports which of the listed permissions the caller has. The body is `[{"Resource", "Access", "Segment"}]`."""
    asked = load_json(request.body)
    if not isinstance(asked, list) or len(asked) > _QUESTIONS_MAX:
        raise BadRequest(f"Bad request: Failed to decode request body: a list of at most {_QUESTIONS_MAX} questions")
    answers = []
    for one in asked:
        question = {str(name).lower(): str(value) for name, value in one.items()} if isinstance(one, dict) else {}
        resource, access, name = (question.get(word, "") for word in ("resource", "access", "segment"))
        if resource not in RESOURCES:
            raise BadRequest(f'Bad request: Invalid ACL resource requested: "{resource}"')
        if access not in ("read", "write", "list"):
            raise BadRequest(f'Bad request: Invalid access level: "{access}"')
        answers.append({**one, "Allow": request.can.may(access, resource, name)})  # type: ignore[attr-defined]
    return json_response(answers)


async def explain(request: Request, agent: Agent) -> Response:
    """Reports whether a token has a permission, and lists every rule that applies.

    Beyond Consul: Consul reports only the result.
    """
    accessor, resource, verb, name = map(request.query.get, ("accessor", "resource", "verb", "name"))
    asked = Permission(accessor=accessor, resource=resource, verb=verb, name=name)
    return json_response(await agent.servers.call(ACL_EXPLAIN, asked, caller=request.caller))


async def who_can(request: Request, agent: Agent) -> Response:
    """Lists the tokens and roles that have a permission, at most 1,000 of each, and what grants it.

    Beyond Consul: Consul has no equivalent.
    """
    resource, verb, name = map(request.query.get, ("resource", "verb", "name"))
    asked = Permission(resource=resource, verb=verb, name=name)
    found = await agent.servers.call(ACL_WHO_CAN, asked, caller=request.caller, timeout_s=30.0)
    tokens = ({"AccessorID": i, "Description": text, "Source": source} for i, text, source in found["tokens"])
    roles = ({"ID": i, "Name": name, "Source": source} for i, name, source in found["roles"])
    return json_response({"Tokens": tokens, "Roles": roles, "NotShown": found["more"]})
