"""Exemptions and cycles of authorization services."""

from rostra.mesh.authorizers import Recursion, recursion_of
from rostra.mesh.entries import key_of


def asking(name, *targets, protocol="GrpcService"):
    configs = [{protocol: {"Target": {"Service": {"Name": target}}}} for target in targets]
    extensions = [{"Name": "builtin/ext-authz", "Arguments": {"Config": config}} for config in configs]
    kind = "proxy-defaults" if name == "global" else "service-defaults"
    return {"Kind": kind, "Name": name, "EnvoyExtensions": extensions}


def recursion(service, *entries):
    return recursion_of(service, {key_of(entry): entry for entry in entries}.get)


def test_only_authorization_services_are_exempt():
    general = asking("global", "Authz", "quota")
    assert recursion("api", general) == Recursion()
    assert len(recursion("authz", general).exempt) == 2
    assert not recursion("authz", general).has_cycle


def test_target_of_a_redirect_is_exempt():
    redirect = {"Kind": "service-resolver", "Name": "authz", "Redirect": {"Service": "opa"}}
    assert recursion("opa", asking("global", "authz"), redirect).exempt


def test_cycle_exempts_nobody():
    entries = asking("global", "authz"), asking("authz", "api")
    assert recursion("api", *entries) == Recursion(has_cycle=True)
    assert recursion("web", *entries) == Recursion()


def test_extension_that_a_tcp_service_skips_forms_no_cycle():
    assert recursion("api", asking("api", "authz"), asking("authz", "api", protocol="HttpService")) == Recursion()
