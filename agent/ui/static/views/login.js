// Logging in with a token, or at an OpenID provider, which sends the browser back to /ui/oidc/callback.

import { useEffect, useState } from "../vendor/hooks.js";
import { asked, watchNavigation } from "../address.js";
import { call, keepToken, token } from "../api.js";
import { Card, Field, Heading, Problem, html } from "../parts.js";
import { loadPage } from "../drafts.js";

const CALLBACK = "/ui/oidc/callback";
const INVALID = "Invalid token. Enter the SecretID of a token that exists and has not expired.";

const currentAddress = () => location.pathname + location.search;

/** Reloads the UI, so that nothing remains of what another token could read. */
function enter(secret, back) {
  keepToken(secret);
  loadPage(/^\/ui\/(?!login|oidc)\w*(\?|$)/.test(back) ? back : "/ui/");
}

async function withToken(secret, back) {
  // `fetch` cannot send other characters in a header.
  if (!/^[!-~]+$/.test(secret)) throw new Error(INVALID);
  const hasNavigated = watchNavigation();
  await call("GET", "acl/token/self", undefined, { secret }).catch((error) =>
    Promise.reject(error.status === 403 ? new Error(INVALID) : error),
  );
  sessionStorage.removeItem("made-here");
  enter(secret, hasNavigated() ? currentAddress() : back);
}

async function leaveForProvider(AuthMethod, back) {
  const ClientNonce = crypto.getRandomValues(new Uint32Array(6)).join("-");
  const asked = { AuthMethod, ClientNonce, RedirectURI: location.origin + CALLBACK };
  const hasNavigated = watchNavigation();
  const { AuthURL } = await call("POST", "acl/oidc/auth-url", asked);
  if (hasNavigated()) return;
  sessionStorage.setItem("oidc", JSON.stringify({ AuthMethod, ClientNonce, back }));
  localStorage.setItem("auth-method", AuthMethod);
  // After a logout or a refusal, the provider's own session would log the same user in again, without a password.
  loadPage(AuthURL + (localStorage.getItem("fresh-login") ? "&prompt=login" : ""), { replace: false });
}

/** The nonce binds the answer to this tab: nobody can log its reader in as somebody else. */
async function comeBack({ state, code, error, error_description }) {
  const { back, ...begun } = JSON.parse(sessionStorage.getItem("oidc")) ?? {};
  sessionStorage.removeItem("oidc");
  history.replaceState(null, "", "/ui/login");
  if (!begun.ClientNonce) throw new Error("This login did not begin in this tab. Log in again.");
  localStorage.setItem("fresh-login", "yes"); // unless this login succeeds
  if (!code) throw new Error(`The provider refused the login: ${error_description ?? error}`);
  const hasNavigated = watchNavigation();
  const made = await call("POST", "acl/oidc/callback", { ...begun, State: state, Code: code });
  localStorage.removeItem("fresh-login");
  sessionStorage.setItem("made-here", "yes");
  enter(made.SecretID, hasNavigated() ? currentAddress() : back);
}

export default function Login({ query, me }) {
  const [secret, setSecret] = useState("");
  const [method, setMethod] = useState(query.method ?? localStorage.getItem("auth-method") ?? "");
  const [error, setError] = useState();
  useEffect(() => {
    if (location.pathname === CALLBACK) comeBack(asked()).catch(setError);
  }, []);
  const back = query.back ?? currentAddress();
  function skip() {
    sessionStorage.setItem("anonymous", "yes");
    enter("", back);
  }
  const submits = (logIn, given) => (event) => {
    event.preventDefault();
    logIn(given.trim(), back).catch(setError);
  };
  return html`
    <div class="stack narrow">
      <${Heading} title="Log in" />
      <p class="faint">${me.hasAcls ? "This cluster has ACLs enabled." : "ACLs are disabled. No login is needed."}</p>
      ${me.isRefused && token() && html`<p class="note warn">Your token has expired or was deleted.</p>`}
      ${!isSecureContext && html`<p class="note warn">Over plain HTTP, your token is sent unencrypted.</p>`}
      <${Problem} error=${error} />
      <${Card} title="ACL token"><form class="stack" onSubmit=${submits(withToken, secret)}>
        <${Field} label="SecretID" type="password" required autofocus value=${secret} set=${setSecret} />
        <button class="primary">Log in</button>
      </form><//>
      <${Card} title="Single sign-on"><form class="stack" onSubmit=${submits(leaveForProvider, method)}>
        <${Field} label="Auth method" required value=${method} set=${setMethod} />
        <button>Log in with SSO</button>
      </form><//>
      <button class="quiet" onClick=${skip}>Continue without logging in</button>
    </div>`;
}
