"""Single sign-on and JWTs in the mesh with oidc-provider, which runs over TLS with a private CA and requires PKCE."""

import json
import re
import ssl
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, HTTPSHandler, ProxyHandler, build_opener

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from jwt.algorithms import RSAAlgorithm

from tests.programs.isolation import HOST
from tests.programs.site import RECEIVERS, WAIT_S, needs
from tests.support.browser import Visit, chromium
from tests.support.mesh_entries import all_http, entry
from tests.support.processes import ROSTRA, eventually, free_port
from tests.support.traffic import ask, needs_envoy

pytestmark = [pytest.mark.programs, needs(RECEIVERS / "node_modules/oidc-provider")]

SECRET = "s3cr+t %2F:/="
AUDIENCE = "urn:shop"
#: The provider's settings for each client that people log in with. Each has an auth method of the same name.
CLIENTS = {
    "confidential": {"client_secret": SECRET},
    "public": {"token_endpoint_auth_method": "none"},
    "signed-userinfo": {"client_secret": SECRET, "userinfo_signed_response_alg": "RS256"},
}


class Provider:
    def __init__(self, site):
        self._site = site
        self._keys = []
        self.issuer = f"https://{HOST}:{free_port(HOST)}"
        self.ca_pem = Path(site.ca_file).read_text()
        self.redirects = ["http://localhost:8550/oidc/callback", f"http://{site.agent.api.address}/ui/oidc/callback"]
        self.start_with_new_key()

    def start_with_new_key(self):
        key = RSAAlgorithm.to_jwk(rsa.generate_private_key(65537, 2048), as_dict=True)
        del key["key_ops"]
        self._keys.insert(0, key)
        clients = [{"client_id": name, "redirect_uris": self.redirects, **more} for name, more in CLIENTS.items()]
        job = {"client_id": "job", "client_secret": SECRET, "grant_types": ["client_credentials"], "response_types": []}
        settings = {
            "issuer": self.issuer,
            "keys": self._keys,
            "clients": [*clients, job],
            "cert_file": self._site.cert_file,
            "key_file": self._site.key_file,
        }
        self.process = self._site.start(["node", RECEIVERS / "provider.js", self._site.write("oidc.json", settings)])
        eventually("the provider listens", lambda: "listening" in self.process.log, WAIT_S)

    def add_auth_method(self, name, kind, selector, **config):
        """Create an auth method that grants the service identity `web` to those whom `selector` matches."""
        config |= {"OIDCDiscoveryURL": self.issuer, "OIDCDiscoveryCACert": self.ca_pem}
        self._site.api.put("acl/auth-method", {"Name": name, "Type": kind, "Config": config})
        rule = {"AuthMethod": name, "BindType": "service", "BindName": "web", "Selector": selector}
        self._site.api.put("acl/binding-rule", rule)

    def access_token(self, audience=AUDIENCE):
        form = {"grant_type": "client_credentials", "client_id": "job", "client_secret": SECRET, "resource": audience}
        with self._user_agent().open(f"{self.issuer}/token", urlencode(form).encode(), WAIT_S) as response:
            return json.load(response)["access_token"]

    def sign_in(self, url, user):
        """Open `url`, and submit the provider's login and consent forms."""
        user_agent = self._user_agent()
        for form in (None, {"prompt": "login", "login": user, "password": "any"}, {"prompt": "consent"}):
            with user_agent.open(url, form and urlencode(form).encode(), WAIT_S) as response:
                url = response.url

    def _user_agent(self):
        tls = HTTPSHandler(context=ssl.create_default_context(cadata=self.ca_pem))
        return build_opener(tls, HTTPCookieProcessor(), ProxyHandler({}))


@pytest.fixture(scope="module")
def provider(site):
    provider = Provider(site)
    for name, client in CLIENTS.items():
        provider.add_auth_method(
            name,
            "oidc",
            '"ops" in list.groups',
            OIDCClientID=name,
            OIDCClientSecret=client.get("client_secret", ""),
            OIDCScopes=["groups"],
            ListClaimMappings={"groups": "groups"},
            AllowedRedirectURIs=provider.redirects,
        )
    return provider


def log_in(site, provider, method, user):
    """Run `rostra login` to its end. Return the process and its token file."""
    sink = site.directory / f"{method}-{user}.token"
    flags = ["-type=oidc", f"-method={method}", f"-token-sink-file={sink}", "-oidc-skip-browser"]
    login = site.start([*ROSTRA, "login", f"-http-addr={site.agent.api.address}", *flags])
    provider.sign_in(eventually("it shows a URL", lambda: re.search(r"(https://\S+)\n", login.log), WAIT_S)[1], user)
    login.wait(WAIT_S)
    return login, sink


@pytest.mark.parametrize("method", CLIENTS)
def test_cli_login(site, provider, method):
    login, sink = log_in(site, provider, method, "ann")
    assert login.popen.returncode == 0, login.log
    token = site.client(sink.read_text()).get("acl/token/self")
    assert [identity["ServiceName"] for identity in token["ServiceIdentities"]] == ["web"]


def test_user_outside_the_group_is_refused(site, provider):
    login, _ = log_in(site, provider, "confidential", "bob")
    assert login.popen.returncode == 1
    assert "no binding rule of confidential matches" in login.log


def test_client_secret_is_never_shown_and_survives_an_update(site, provider):
    for words in ("read -name=confidential", "list -format=json", "update -name=confidential -description=staff"):
        assert "s3cr" not in site.agent.said("acl", "auth-method", *words.split(), f"-token={site.management_token}")
    assert log_in(site, provider, "confidential", "ann")[0].popen.returncode == 0


@pytest.mark.long
def test_web_ui_shows_an_auth_method_without_its_client_secret(site, provider):
    with chromium() as browser:
        tab = Visit(browser, site.agent.api.address, site.management_token)
        tab.open("dc1/acls/auth-methods/confidential", provider.issuer, "OIDCClientSecret<hidden>")
        assert "s3cr" not in tab.page.content()


def test_web_ui_login_returns_to_the_view_and_logout_deletes_the_token(site, provider):
    def tokens():
        return len(site.api.get("acl/tokens?authmethod=confidential"))

    site.api.put("agent/service/register", {"Name": "billing"})
    before = tokens()
    with chromium() as browser:
        tab = Visit(browser, site.agent.api.address, ignore_https_errors=True)
        tab.context.route(lambda url: HOST not in url, lambda route: route.abort())  # the provider's web font
        tab.open("oidc/callback?state=x&code=y", "did not begin in this tab")
        tab.open("login?back=/ui/services")
        tab.field("Auth method").fill("confidential")
        tab.press("Log in with SSO")
        tab.page.fill("[name=login]", "ann")
        tab.page.fill("[name=password]", "any")
        tab.press("Sign-in")
        tab.press("Continue")
        tab.sees("billing")
        assert tokens() == before + 1
        tab.press("Log out")
        tab.sees("ACL token")
    assert tokens() == before


@needs_envoy
def test_access_token_works_for_login_and_in_the_mesh_through_an_outage_and_a_key_rotation(site, provider):
    def statuses(token):
        login = site.client("").request("POST", "/v1/acl/login", {"AuthMethod": "ci", "BearerToken": token})
        return login.status, ask(to_api, authorization=f"Bearer {token}").status

    provider.add_auth_method("ci", "jwt", "", BoundAudiences=[AUDIENCE])
    remote = {
        "URI": f"{provider.issuer}/jwks",
        "CacheDuration": "1s",
        "JWKSCluster": {"TLSCertificates": {"TrustedCA": {"InlineString": provider.ca_pem}}},
    }
    port = free_port(HOST)
    site.start(site.web_server("api", port))
    site.apply(all_http())
    site.add_to_mesh("api", port)
    (to_api,) = site.add_to_mesh("web", 0, "api")
    allow = {"Action": "allow", "HTTP": {"PathPrefix": "/"}, "JWT": {"Providers": [{"Name": "sso"}]}}
    site.apply(
        entry("jwt-provider", "sso", Issuer=provider.issuer, Audiences=[AUDIENCE], JSONWebKeySet={"Remote": remote}),
        entry("service-intentions", "api", Sources=[{"Name": "web", "Permissions": [allow]}]),
    )
    foreign = provider.access_token("urn:other")
    eventually("another audience is refused", lambda: statuses(foreign) == (403, 403), WAIT_S, 0.5)
    eventually("a valid token is accepted", lambda: statuses(provider.access_token()) == (200, 200), WAIT_S, 0.5)

    unused = provider.access_token()
    provider.process.kill_tree()
    eventually("the outage is named", lambda: "sso" in str(site.api.get("agent/connect/proxies")), WAIT_S, 0.2)
    assert statuses(unused) == (200, 200)

    provider.start_with_new_key()
    eventually("the new key is used", lambda: statuses(provider.access_token()) == (200, 200), WAIT_S, 0.5)
