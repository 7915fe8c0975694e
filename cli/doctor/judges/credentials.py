"""The tests of certificates and tokens."""

from collections.abc import Sequence

from rostra.acl.templates import agent_token_command, service_token_commands
from rostra.cli.doctor.facts import (
    Certificate,
    Facts,
)
from rostra.cli.doctor.judges.verdict import (
    NO_SERVER,
    UNKNOWN_CONFIG,
    NotRun,
    Problem,
    Verdict,
    format_span,
    no_api,
    not_applicable,
)

#: Fraction of a certificate's lifetime. Agents renew theirs before 0.9.
RENEWED_BY = 0.92


def node_certificate(facts: Facts) -> Verdict:
    found = [one for one in facts.certificates if facts.config and one.path != facts.config.https_cert_file]
    return _ages(found, facts.now) if found else not_applicable("this node has no certificate from the cluster CA")


def https_certificate(facts: Facts) -> Verdict:
    if facts.config is None or (facts.config.https_port < 0 and not (facts.https_problem or facts.served_certificates)):
        return not_applicable("HTTPS is disabled")
    if facts.https_problem:
        return [Problem(facts.https_problem)]
    own = [one for one in facts.certificates if one.path == facts.config.https_cert_file]
    expired = [one for one in own if one.end < facts.now]
    faults = [Problem(f"{one.path}: the certificate expired {format_span(facts.now - one.end)} ago") for one in expired]
    return faults or _ages(own, facts.now) or _ages(facts.served_certificates, facts.now)


def _ages(certificates: Sequence[Certificate], now: float) -> list[Problem]:
    faults = []
    for one in certificates:
        left_s = one.end - now
        if left_s < 0:
            faults.append(Problem(f"{one.path} expired {format_span(-left_s)} ago"))
        elif left_s < (1 - RENEWED_BY) * (one.end - one.begin):
            faults.append(Problem(f"{one.path} expires in {format_span(left_s)}, and should have been renewed by now"))
    return faults


def join_token(facts: Facts) -> Verdict:
    if not facts.uses_join_token:
        return not_applicable("this node is not joining with a join token")
    if facts.join_token_problem:
        return [Problem(facts.join_token_problem)]
    asked = [answer for answer in facts.servers or () if not answer.unreachable]
    if not asked:
        return NO_SERVER
    refused = dict.fromkeys(answer.refusal or answer.distrust for answer in asked)
    return [] if "" in refused else [Problem(why) for why in refused]


def _tokens_untested(facts: Facts) -> NotRun:
    if facts.config is not None and not facts.config.acl_enabled:
        return not_applicable("ACLs are disabled in this configuration")
    return NotRun(facts.api.tokens_skipped) if facts.api and facts.api.tokens_skipped else no_api(facts)


def agent_token(facts: Facts) -> Verdict:
    if facts.api is None or facts.api.token_is_known is None:
        return _tokens_untested(facts)
    return [] if facts.api.token_is_known else [Problem("the servers do not know the agent's token")]


def agent_permissions(facts: Facts) -> Verdict:
    api = facts.api
    if api is None:
        return _tokens_untested(facts)
    if api.token_is_known is False:
        return NotRun("it depends on agent-token, which failed")
    problems = [_lacking(one, facts.config.datacenter if facts.config else "DATACENTER") for one in api.lacks]
    fixes = {one.fix for one in problems}
    problems += [Problem(found, fix) for found, fix in api.refusals if fix not in fixes]
    if problems:
        return problems
    if api.token_is_known is None:
        return UNKNOWN_CONFIG if api.is_config_unknown else _tokens_untested(facts)
    return NotRun(api.refusals_skipped) if api.refusals_skipped else []


def _lacking(permission: str, datacenter: str) -> Problem:
    resource, _, name = permission.partition(":write on ")
    if resource == "node":
        create = agent_token_command(name, datacenter)
        return Problem(
            f"the agent's token lacks {permission}", f"`{create}`, then `rostra acl set-agent-token agent TOKEN`"
        )
    create = service_token_commands(name)
    fix = f"`{create}`, set it as `token` in the service definition, then `rostra reload`"
    return Problem(f"the token that registers {name} is invalid or lacks {permission}", fix)
