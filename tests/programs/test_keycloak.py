"""The Keycloak guide with a real Keycloak: a protected API, sign-on in Chromium, and key rotation."""

import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import NamedTuple

import jwt
import pytest

from tests.programs.isolation import HOST
from tests.programs.keycloak import PASSWORD, Keycloak, Shell, install, steps
from tests.programs.site import WAIT_S, needs
from tests.support import maven
from tests.support.browser import Visit, chromium
from tests.support.mesh_entries import all_http, entry
from tests.support.processes import eventually, free_port
from tests.support.traffic import App, At, ask, needs_envoy

pytestmark = [pytest.mark.programs, pytest.mark.long, needs_envoy, needs("/usr/bin/jq", "/usr/bin/curl")]

PATHS = ("/", "/admin", "/contacts")
#: The guide promises that a new key works within this time.
NEW_KEY_S = 30
PAUSE_S = 0.2


class CorsApp(App):
    async def _answer(self, request):
        response = await super()._answer(request)
        response.headers.update({"Access-Control-Allow-Origin": "*", "Access-Control-Allow-Headers": "authorization"})
        return response


class Api(NamedTuple):
    """The addresses at which `api` is called."""

    sidecar: At
    gateway: At

    def statuses(self, token, path="/", scheme="Bearer"):
        return tuple(ask(at, path, authorization=f"{scheme} {token}").status for at in self)


@pytest.fixture(scope="session")
def home():
    if reason := maven.missing_tools():
        pytest.skip(reason)
    return install()


@pytest.fixture(scope="module")
def keycloak(home, site):
    return Keycloak(site, home)


@pytest.fixture(scope="module")
def unprotected(site):
    listener = {"Name": "http", "Port": free_port(HOST), "Protocol": "http"}
    site.apply(all_http(), entry("api-gateway", "edge", Listeners=[listener]))
    site.api.put("agent/service/register", {"Name": "edge", "Kind": "api-gateway"})
    with closing(CorsApp("127.0.0.1", "api")) as app:
        site.add_to_mesh("api", app.port)
        yield Api(*site.add_to_mesh("web", 0, "api"), (HOST, listener["Port"]))


@pytest.fixture(scope="module")
def shell(site, unprotected, keycloak):
    shell = Shell(site, keycloak, "http://{}:{}".format(*unprotected.sidecar))
    shell.run(*steps("Prepare"))
    keycloak.add_user("bob", is_verified=True)
    keycloak.add_user("eve", is_verified=False)
    return shell


@pytest.fixture(scope="module")
def api(shell, unprotected, keycloak):
    assert "Allowed" in shell.run(*steps("Protect an API"))
    token = keycloak.log_in("ann")["access_token"]
    eventually("tokens are required", lambda: unprotected.statuses("none") == (403, 401), WAIT_S, 0.2)
    eventually("a token is accepted", lambda: unprotected.statuses(token) == (200, 200), WAIT_S, 0.2)
    return unprotected


# -- a protected API ---------------------------------------------------------------------------------------------------


def check_token(site, api, token, path, *, is_allowed, is_withdrawn=False):
    """Check the decisions of both proxies, and that `explain` agrees. It cannot know that a key was withdrawn."""
    statuses = api.statuses(token, path)
    assert set(statuses) <= ({200} if is_allowed else {401, 403}), (path, statuses)
    flags = [f"-path={path}", f"-jwt={site.write('token.jwt', token)}"]
    done = site.rostra("intention", "explain", *flags, "web", "api")
    is_excused = is_withdrawn and "signature was not verified" in done.err
    assert done.status == (0 if is_allowed else 1) or is_excused, done


@pytest.mark.parametrize(
    ("user", "form", "kind", "allowed"),
    [
        pytest.param("ann", {}, "access_token", {"/", "/admin"}, id="role"),
        pytest.param("bob", {"scope": "openid phone"}, "access_token", {"/", "/contacts"}, id="scope"),
        pytest.param("eve", {}, "access_token", (), id="unverified email"),
        pytest.param("ann", {}, "id_token", (), id="ID token"),
        pytest.param("ann", {}, "refresh_token", (), id="refresh token"),
        pytest.param("ann", {"client_id": "admin-cli"}, "access_token", (), id="other client"),
        pytest.param("admin", {"client_id": "admin-cli", "realm": "master"}, "access_token", (), id="other realm"),
    ],
)
def test_proxies_and_explain_agree(site, keycloak, api, user, form, kind, allowed):
    token = keycloak.log_in(user, **form)[kind]
    for path in PATHS if allowed else ["/"]:
        check_token(site, api, token, path, is_allowed=path in allowed)


def test_scheme_ignores_case(keycloak, api):
    assert api.statuses(keycloak.log_in("ann")["access_token"], scheme="bearer") == (200, 200)


def test_refusal_has_a_reason_and_the_log_has_no_token(site, keycloak, api):
    token = keycloak.log_in("ann")["id_token"]
    assert "error" not in ask(api.gateway).headers["www-authenticate"]
    assert "invalid_token" in ask(api.gateway, authorization=f"Bearer {token}").headers["www-authenticate"]
    eventually("it is logged", lambda: re.search("request denied.*edge.*audience", site.agent.process.log))
    assert token.split(".")[2] not in site.agent.process.log


def test_browser_on_another_origin_calls_the_api(site, keycloak, api):
    call = "async ([url, token]) => (await fetch(url, { headers: { Authorization: `Bearer ${token}` } })).status"
    with closing(App(HOST, "front")) as front, chromium() as browser:
        page = Visit(browser, site.agent.api.address).page
        page.goto(f"http://{HOST}:{front.port}/")
        url = "http://{}:{}/admin".format(*api.gateway)
        assert page.evaluate(call, [url, keycloak.log_in("ann")["access_token"]]) == 200
    assert [ask(at, "/admin", "OPTIONS").status for at in api] == [403, 401]


# -- single sign-on ----------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def sign_on(shell):
    shell.run(*steps("Set up single sign-on"))


@pytest.fixture
def tab(site, sign_on):
    with chromium() as browser:
        yield Visit(browser, site.agent.api.address)


def sign_in(tab, user, *, switch=False):
    if switch:
        tab.press("Restart login")
    tab.page.fill("#username", user)
    tab.page.fill("#password", PASSWORD)
    tab.press("Sign In")


def cli_login(shell, tab, command, user, *, switch=False):
    login = shell.start(command)
    tab.page.goto(eventually("it shows a URL", lambda: re.search(r"(http://\S+)\n", login.log), WAIT_S)[1])
    sign_in(tab, user, switch=switch)
    login.wait(WAIT_S)
    return login.log


def test_web_ui_lets_a_refused_user_switch_and_asks_for_the_password_after_logout(tab):
    tab.open("login?method=keycloak")
    tab.press("Log in with SSO")
    sign_in(tab, "bob")
    tab.sees("no binding rule of keycloak matches")
    tab.press("Log in with SSO")
    sign_in(tab, "ann", switch=True)
    tab.sees("ann@example.com", within=".who")
    tab.open("services", "api")
    tab.press("Log out")
    tab.press("Log in with SSO")
    tab.page.locator("#password").wait_for()


def test_cli_login(site, shell, tab):
    (command,) = steps("Log in")
    assert "\napi\n" in cli_login(shell, tab, command, "ann")
    assert site.client((site.directory / "ann.token").read_text()).get("acl/token/self")["ExpirationTime"]
    fresh = command.replace("rostra login", "rostra login -oidc-fresh-login")
    assert "no binding rule" in cli_login(shell, tab, fresh, "bob", switch=True)


def test_login_without_the_role_mapper_names_the_absent_claim(site, keycloak, shell, tab):
    config = site.api.get("acl/auth-method/keycloak")["Config"] | {"OIDCClientID": "plain", "OIDCClientSecret": "s"}
    client = {"clientId": "plain", "secret": "s", "redirectUris": config["AllowedRedirectURIs"]}
    keycloak.admin("POST", "clients", client)
    site.api.put("acl/auth-method", {"Name": "plain", "Type": "oidc", "Config": config})
    output = cli_login(shell, tab, "rostra login -type=oidc -method=plain -token-sink-file=none", "ann")
    assert re.search("absent claims: /realm_access/roles; .*ID token", output)


# -- key rotation ------------------------------------------------------------------------------------------------------


class Call(NamedTuple):
    at_s: float
    key: str
    is_accepted: bool


def key_of(token):
    return jwt.get_unverified_header(token)["kid"]


@contextmanager
def constant_requests(keycloak, api):
    """Call both proxies with a new token, up to five times a second. Yield the growing list of calls."""
    calls = []
    is_over = threading.Event()
    refresh_token = keycloak.log_in("ann")["refresh_token"]

    def call():
        while not is_over.wait(PAUSE_S):
            token = keycloak.grant(grant_type="refresh_token", refresh_token=refresh_token)["access_token"]
            calls.append(Call(time.monotonic(), key_of(token), api.statuses(token) == (200, 200)))

    with ThreadPoolExecutor(1) as pool:
        caller = pool.submit(call)
        try:
            eventually("a first call", lambda: calls, WAIT_S)
            yield calls
        finally:
            is_over.set()
            caller.result()


def await_new_key(calls):
    eventually("the new key works", lambda: calls[-1].key != calls[0].key and calls[-1].is_accepted, WAIT_S, 0.2)


def check_withdrawn(site, api, token):
    eventually("the old key is refused", lambda: api.statuses(token) == (403, 401), WAIT_S, 0.5)
    assert jwt.decode(token, options={"verify_signature": False})["exp"] > time.time()
    check_token(site, api, token, "/", is_allowed=False, is_withdrawn=True)


@pytest.fixture
def old_token(keycloak, api):
    """A token that the proxies have accepted, and that outlives the test."""
    keycloak.admin("PUT", "", {"accessTokenLifespan": 1800})
    token = keycloak.log_in("ann")["access_token"]
    assert api.statuses(token) == (200, 200)
    return token


def test_rotation_by_the_guide_refuses_no_token(site, keycloak, shell, api, old_token):
    add, activate, delete = steps("Rotate the signing key")
    with constant_requests(keycloak, api) as calls:
        shell.run(add, activate)
        await_new_key(calls)
        check_token(site, api, old_token, "/", is_allowed=True)
        shell.run(delete)
        check_withdrawn(site, api, old_token)
    print(f"{len(calls)} tokens")
    assert not [call for call in calls if not call.is_accepted]


def test_sudden_rotation_refuses_new_tokens_briefly(site, keycloak, api, old_token):
    provider = site.api.get("config/jwt-provider/keycloak")
    del provider["JSONWebKeySet"]["Remote"]["CacheDuration"]  # no periodic fetch may find the key
    site.api.put("config", provider | {"CacheConfig": {"Size": 1000}})
    for proxy in ("edge", "api-sidecar-proxy"):
        path = f"agent/connect/envoy/config/{proxy}"
        eventually("tokens are cached", lambda path=path: "jwt_cache" in str(site.api.get(path)), WAIT_S, 0.2)
    eventually("the old key works", lambda: api.statuses(old_token) == (200, 200), WAIT_S, 0.2)
    (old,) = (key["providerId"] for key in keycloak.admin("GET", "keys")["keys"] if key["kid"] == key_of(old_token))
    new = {"name": "sudden", "providerId": "rsa-generated", "providerType": "org.keycloak.keys.KeyProvider"}
    with constant_requests(keycloak, api) as calls:
        keycloak.admin("POST", "components", new | {"config": {"priority": ["1"]}})  # signs once the old key is gone
        keycloak.admin("DELETE", f"components/{old}")
        await_new_key(calls)
        check_withdrawn(site, api, old_token)
    refused_s = [call.at_s for call in calls if not call.is_accepted] or [0]
    print(f"new tokens were refused for {refused_s[-1] - refused_s[0]:.1f} s")
    assert len(refused_s) * PAUSE_S <= NEW_KEY_S  # unlike the clock, this count does not grow on a busy machine
    check_token(site, api, keycloak.log_in("ann")["access_token"], "/", is_allowed=True)
