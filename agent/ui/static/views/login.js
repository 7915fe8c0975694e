// Logging in with a token, or at an OpenID provider, which sends the browser back to /ui/oidc/callback.

import { useEffect, useState } from "../vendor/hooks.js";
import { call, keepToken } from "../api.js";
import { Card, Field, Heading, Problem, html } from "../parts.js";

const CALLBACK = "/ui/oidc/callback";

/** The page begins anew, so nothing stays of what another token saw. */
function enter(secret, back) {
  keepToken(secret);
  location.replace(/^\/ui\/(?!login|oidc)\w*(\?|$)/.test(back) ? back : "/ui/");
}

async function withToken(secret, back) {
  await call("GET", "acl/token/self", undefined, { secret });
  sessionStorage.removeItem("made-here");
  enter(secret, back);
}

async function leaveForProvider(AuthMethod, back) {
  const ClientNonce = crypto.getRandomValues(new Uint32Array(6)).join("-");
  const asked = { AuthMethod, ClientNonce, RedirectURI: location.origin + CALLBACK };
  const { AuthURL } = await call("POST", "acl/oidc/auth-url", asked);
  sessionStorage.setItem("oidc", JSON.stringify({ AuthMethod, ClientNonce, back }));
  localStorage.setItem("auth-method", AuthMethod);
  location.assign(AuthURL);
}

/** The nonce binds the answer to this tab: nobody can log its reader in as somebody else. */
async function comeBack({ state, code, error, error_description }) {
  const { back, ...begun } = JSON.parse(sessionStorage.getItem("oidc")) ?? {};
  sessionStorage.removeItem("oidc");
  history.replaceState(null, "", "/ui/login");
  if (!begun.ClientNonce) throw new Error("This login did not begin in this tab. Begin it again.");
  if (!code) throw new Error(`The provider says: ${error_description ?? error}`);
  const made = await call("POST", "acl/oidc/callback", { ...begun, State: state, Code: code });
  sessionStorage.setItem("made-here", "yes");
  enter(made.SecretID, back);
}

export default function Login({ query, me }) {
  const [secret, setSecret] = useState("");
  const [method, setMethod] = useState(query.method ?? localStorage.getItem("auth-method") ?? "");
  const [error, setError] = useState();
  useEffect(() => {
    if (location.pathname === CALLBACK) comeBack(query).catch(setError);
  }, []);
  const submits = (logIn, given) => (event) => {
    event.preventDefault();
    logIn(given.trim(), query.back ?? location.pathname + location.search).catch(setError);
  };
  return html`
    <div class="stack narrow">
      <${Heading} title="Log in" />
      ${me.isRefused && html`<p class="note warn">Your token has ended, or was deleted.</p>`}
      ${!isSecureContext && html`<p class="note warn">This is plain HTTP: the network can read your token.</p>`}
      <${Problem} error=${error} />
      <${Card} title="With a token"><form class="stack" onSubmit=${submits(withToken, secret)}>
        <${Field} label="Secret" type="password" required value=${secret} set=${setSecret} />
        <button class="primary">Log in</button>
      </form><//>
      <${Card} title="With single sign-on"><form class="stack" onSubmit=${submits(leaveForProvider, method)}>
        <${Field} label="Auth method" placeholder="its name" required value=${method} set=${setMethod} />
        <button>Continue at the provider</button>
      </form><//>
    </div>`;
}
