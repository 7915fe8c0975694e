// Requests to the agent, and answers that stay current.
//
// A browser has six connections to a host for all its tabs, and a blocking query holds one. So only the window that
// was used last blocks, with three at most. Other windows ask every few seconds, and hidden tabs ask nothing.

import { useEffect, useLayoutEffect, useState } from "./vendor/hooks.js";
import { site, withQuery } from "./address.js";

const BLOCKING_MAX = 3;
const RETRY_MS = 2000;
/** These routes go to the agent's own datacenter, whichever one is shown. */
const LOCAL_ROUTES = /^(catalog\/datacenters|acl\/(oidc\/.*|logout|token\/self))$/;
const READING_POSTS = /^(config\/lint|connect\/(intentions\/(lint|explain)|flows\/simulate)|internal\/|acl\/oidc\/)/;
const TOKEN_IS_GONE = "Your token has expired or was deleted.";
export const part = encodeURIComponent;

/** The token is kept in session storage. It is never in a URL or a cookie. */
export const token = () => sessionStorage.getItem("token") ?? "";
export const keepToken = (secret) => sessionStorage.setItem("token", secret);

/** The error for a write whose check-and-set with `index` has failed. */
export const conflict = (index) =>
  new Error(index ? "It was changed after you opened it. Nothing was saved." : "It exists already. Nothing was saved.");

/** The error for a response's text, without the parts that only describe the request's encoding. */
function refusal(text, status) {
  const message = text
    .replace(/^(Bad request: )?(\w+ decoding failed: )?/, "")
    .replace(/^(.*) \(at (?:Write\[0\]\.?)?(.*)\)$/gm, (_, said, field) =>
      said.includes(field) ? said : `${field}: ${said}`,
    );
  return Object.assign(new Error(message || `The agent responded with status ${status}.`), { status });
}

async function send(method, path, { body, signal, secret = token() } = {}) {
  const doubt =
    method !== "GET" && !READING_POSTS.test(path) ? " The change may have been made: check before you repeat it." : "";
  const unreachable = () => Promise.reject(new Error(`Cannot reach the agent.${doubt}`));
  const response = await fetch(withQuery(`/v1/${path}`, { dc: !LOCAL_ROUTES.test(path) && site }), {
    method,
    signal,
    body: body instanceof Uint8Array ? body : JSON.stringify(body),
    // The first header shows that the request is same-origin, even if a reverse proxy has replaced Host.
    headers: { "X-Rostra-Web-UI": "1", ...(secret && { "X-Consul-Token": secret }) },
    cache: "no-store",
    redirect: "manual", // a name with dots and slashes must not lead to another route
  }).catch(unreachable);
  const { status, headers } = response;
  if (response.type === "opaqueredirect") {
    throw refusal('The agent redirected the request. A name cannot have "//", "." or ".." as a part.', 400);
  }
  const text = await response.text().catch(unreachable);
  if (response.ok) return { text, headers };
  if (status === 404 && method === "GET") return { text: "", headers };
  if (status !== 403 || !text.includes("ACL not found")) throw refusal(text, status);
  // As in Consul, this is the response both for the caller's own token and for a missing token, policy or role.
  const isOfCaller = !path.startsWith("acl/") || path === "acl/token/self" || !(await isValid(secret));
  if (isOfCaller) throw Object.assign(new Error(TOKEN_IS_GONE), { status, needsLogin: true });
  if (method === "GET") return { text: "", headers };
  throw refusal("It no longer exists.", 404);
}

const isValid = (secret) =>
  !secret || send("GET", "acl/token/self", { secret }).then(Boolean, (error) => !error.needsLogin);

/** The decoded answer; null where there is no such thing. */
export async function call(method, path, body, options) {
  const { text, headers } = await send(method, path, { body, ...options });
  const warning = headers.get("X-Rostra-Warning");
  if (warning) warn(warning);
  return text ? JSON.parse(text) : null;
}

const warn = (detail) => dispatchEvent(new CustomEvent("warning", { detail }));

/** Has all that is shown asked for again. */
export const refresh = () => dispatchEvent(new Event("refresh"));

let [blocking, mayBlock] = [0, true];
const windows = new BroadcastChannel("blocking");

function allowBlocking(may) {
  if (may) windows.postMessage("mine");
  if (may === mayBlock) return;
  mayBlock = may;
  refresh();
}

windows.onmessage = () => allowBlocking(false);
addEventListener("focus", () => allowBlocking(true));
document.addEventListener("visibilitychange", refresh);
allowBlocking(!document.hidden);

/** After `error`, returns the agent's last known result from another datacenter with its age, or undefined. */
async function lastKnown(path, parse, signal, error) {
  if (!site || error.status !== 500) return;
  const { text, headers } = await send("GET", withQuery(path, { stale: true }), { signal }).catch(() => ({}));
  if (!headers?.has("Age")) return;
  const message = `This result from ${site} is ${headers.get("Age")} s old.`;
  return { headers, data: text ? parse(text) : null, error: { message } };
}

async function follow(path, { everyMs = 0, parse = JSON.parse, isDue }, signal, show) {
  let [index, shown] = [0, undefined];
  while (!signal.aborted) {
    const blocks = index > 0 && !everyMs && mayBlock && blocking < BLOCKING_MAX;
    let restMs = everyMs || (blocks || !index ? 0 : RETRY_MS);
    blocking += blocks;
    try {
      const { text, headers } = await send("GET", blocks ? withQuery(path, { index, wait: "1m" }) : path, { signal });
      if (text !== shown && !signal.aborted) show({ path, headers, data: text ? parse(text) : null });
      [index, shown] = [Number(headers.get("X-Consul-Index")), text];
      // A long list that changes all the time would keep agent and browser busy.
      restMs ||= index ? 100 + text.length / 1000 : RETRY_MS;
    } catch (error) {
      if (signal.aborted) return;
      if ([400, 401, 403].includes(error.status)) return show({ path, error });
      const known = await lastKnown(path, parse, signal, error);
      if (signal.aborted) return;
      show((last) => ({ ...(last.path === path && last), path, error, ...known }));
      [index, shown, restMs] = [0, undefined, Math.min(everyMs || RETRY_MS, 10_000)];
    } finally {
      blocking -= blocks;
    }
    if (restMs === Infinity) return;
    const until = performance.now() + restMs;
    do await new Promise((resolve) => setTimeout(resolve, isDue ? 150 : restMs));
    while (isDue && !signal.aborted && !isDue() && performance.now() < until);
  }
}

/** {data, headers, error} of a GET: by blocking queries, or polled every `everyMs`. `isDue()` ends that pause. */
export function useLive(path, options = {}) {
  const [found, show] = useState({});
  useLayoutEffect(() => {
    let following;
    const begin = () => {
      following?.abort();
      following = new AbortController();
      if (path && !document.hidden) follow(path, options, following.signal, show);
    };
    begin();
    addEventListener("refresh", begin);
    return () => {
      following.abort();
      removeEventListener("refresh", begin);
    };
    // eslint-disable-next-line react-hooks/exhaustive-deps -- the options of a path never change
  }, [path]);
  return path && found.path === path ? found : {};
}

export const usePolled = (path, everyMs = 3000) => useLive(path, { everyMs });

/** {data, error} of a question that has a body, once the typing rests. */
export function useAsked(path, body) {
  const [found, show] = useState({});
  const question = JSON.stringify([path, body]);
  useEffect(() => {
    const [path, body] = JSON.parse(question);
    if (!path) return;
    const asking = new AbortController();
    const answered = (what) => asking.signal.aborted || show({ question, ...what });
    const ask = () => call("POST", path, body, { signal: asking.signal });
    const timer = setTimeout(
      () =>
        ask().then(
          (data) => answered({ data }),
          (error) => answered({ error }),
        ),
      250,
    );
    return () => {
      clearTimeout(timer);
      asking.abort();
    };
  }, [question]);
  return found.question === question ? found : {};
}

const octal = (text) => [...new TextEncoder().encode(text)].map((byte) => `\\${byte.toString(8)}`).join("");

/** A terminal obeys pasted control characters before any shell sees the quotes, so `printf` makes them. */
export function quoted(word) {
  if (/^[\w@%+=:,./-]+$/.test(word)) return word;
  return `'${word.replaceAll("'", `'\\''`).replace(/[^\P{C}\n]+/gu, (odd) => `'"$(printf '${octal(odd)}')"'`)}'`;
}

/** A command for a shell. `verb` is ours; the words may hold anything. */
export const cli = (verb, ...words) =>
  ["rostra", verb, ...[site && `-datacenter=${site}`, ...words].filter(Boolean).map(quoted)].join(" ");
export const piped = (input, command) => `printf %s ${quoted(input)} | ${command}`;

/** KIND/NAME. The API takes the names of fields in any case. */
export function entryTitle(entry) {
  const field = (name) => Object.entries(entry).find(([key]) => key.toLowerCase() === name)?.[1] ?? "";
  return `${field("kind")}/${field("name")}`;
}

/** For an `Action`: writes or deletes a configuration entry, if it still has the index with which it was read. */
export function entryChange({ CreateIndex, ModifyIndex = 0, ...entry }, { deletes = false } = {}) {
  const title = entryTitle(entry);
  const body = deletes ? { Delete: [title] } : { Write: [entry] };
  const cas = ["-cas", `-modify-index=${ModifyIndex}`];
  return {
    body,
    command: deletes
      ? cli("config delete", ...cas, `-kind=${entry.Kind}`, `-name=${entry.Name}`)
      : piped(JSON.stringify(entry), cli("config write", ...cas, "-")),
    async run() {
      const { Applied, Warnings } = await call("PUT", "config/apply", { ...body, CAS: { [title]: ModifyIndex } });
      if (!Applied) throw conflict(ModifyIndex);
      Warnings.forEach(warn);
    },
  };
}
