// Who is logged in, and what that token may read. The servers enforce ACLs; the UI only avoids misleading the reader.

import { call, keepToken, token } from "./api.js";
import { to } from "./address.js";
import { discardAllDrafts, draftTitles, loadPage } from "./drafts.js";

/** Until the agent has responded, nothing is assumed to be readable. */
export let me = { may: () => false, readsAll: {}, hasAcls: true, isUnknown: true };

/** Whether the token may read all of each resource. If not, an absence of problems proves nothing. */
export const seesAll = (...resources) => resources.every((resource) => me.readsAll[resource]);

export async function identify() {
  let access;
  try {
    access = await call("GET", "internal/page/access");
  } catch (error) {
    const isRefused = error.status === 403;
    me = { may: () => !isRefused, readsAll: {}, hasAcls: true, isRefused, error };
    return;
  }
  const known = { may: () => true, readsAll: access.ReadsAll, hasAcls: access.ACLsEnabled, subject: access.Subject };
  if (known.hasAcls) {
    const asked = ["operator", "acl"].flatMap((Resource) => ["read", "write"].map((Access) => ({ Resource, Access })));
    const [self, answers] = await Promise.all([
      token() && call("GET", "acl/token/self").catch(() => null),
      call("POST", "internal/acl/authorize", asked).catch(() => []),
    ]);
    known.self = self;
    known.may = (access, what) => !answers.some((one) => one.Access === access && one.Resource === what && !one.Allow);
  }
  me = known;
}

/** A cluster with ACLs opens on the login form, unless the reader has chosen to continue without a token. */
export const needsLogin = () =>
  me.isRefused || (me.hasAcls && !me.error && !token() && !sessionStorage.getItem("anonymous"));

// The token is never written to disk. A new tab gets it from the open tabs of the same origin.
const tabs = new BroadcastChannel("session");

export function askOtherTabs() {
  if (!token()) tabs.postMessage({ wants: true });
}

function forget() {
  for (const name of ["made-here", "anonymous"]) sessionStorage.removeItem(name);
  keepToken("");
  loadPage(to("login"), { replace: false });
}

async function mayDiscardDrafts() {
  const { isConfirmed } = await import("./confirm.js");
  const findDependents = async () => draftTitles().map((title) => `You have unsaved changes to ${title}.`);
  return isConfirmed({ verb: "Log out", object: "now", effect: "This discards your unsaved changes.", findDependents });
}

export async function logOut() {
  if (draftTitles().length && !(await mayDiscardDrafts())) return;
  discardAllDrafts();
  localStorage.setItem("fresh-login", "yes");
  // A pasted token may be in use elsewhere, so only a token from single sign-on is deleted.
  if (sessionStorage.getItem("made-here")) await call("POST", "acl/logout").catch(() => {});
  tabs.postMessage({ loggedOut: token() });
  forget();
}

tabs.onmessage = ({ data: { wants, secret, madeHere, loggedOut } }) => {
  if (wants && token() && !me.isRefused) {
    tabs.postMessage({ secret: token(), madeHere: sessionStorage.getItem("made-here") });
  } else if (secret && !token() && needsLogin() && !/^\/ui\/(login|oidc)/.test(location.pathname)) {
    keepToken(secret);
    if (madeHere) sessionStorage.setItem("made-here", madeHere);
    loadPage(location.href);
  } else if (loggedOut && loggedOut === token()) {
    forget();
  }
};
