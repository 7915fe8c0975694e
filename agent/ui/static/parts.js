// What all views are made of. Whatever the cluster says becomes a text node, never markup.

import { h } from "./vendor/preact.js";
import { useId, useLayoutEffect, useRef, useState } from "./vendor/hooks.js";
import htm from "./vendor/htm.js";
import { asked, here, to } from "./address.js";

export const html = htm.bind(h);

export const number = (value) => String(Math.round(10 * value) / 10).replace(/\B(?=(\d{3})+\b)/g, ",");
export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
export const cut = (text, most) => (text.length > most ? `${[...text].slice(0, most - 1).join("")}…` : text);
export const pairs = (map) => Object.entries(map ?? {}).map(([key, value]) => `${key}=${value}`);
export const hostPort = (host, port) => (port ? `${host.includes(":") ? `[${host}]` : host}:${port}` : host);
export const sum = (rows, field) => rows.reduce((total, row) => total + row[field], 0);

export function bytes(count) {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(1, count)) / 3));
  return `${number(count / 1000 ** power)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

/** In the reader's zone, and without the date where that is today's. */
export function time(at) {
  if (!at) return "–";
  const date = new Date(at);
  const day = date.toDateString() === new Date().toDateString() ? "" : `${date.toLocaleDateString("sv")} `;
  const exact = date.toISOString();
  return html`<time datetime=${exact} title=${exact}>${day}${date.toTimeString().slice(0, 8)}</time>`;
}

/** A long one is folded, and one that runs from right to left turns nothing around it. */
export function text(value) {
  if (typeof value === "number") return number(value);
  if (!value) return html`<span class="faint">–</span>`;
  if (value.length <= 200) return html`<bdi>${value}</bdi>`;
  return html`<details><summary><bdi>${cut(value, 80)}</bdi></summary><bdi>${value}</bdi></details>`;
}

const TONES = {
  good: ["passing", "allow", "allowed", "alive", "active", "healthy", "included", "mTLS", "intact"],
  warn: ["warning", "unknown", "plaintext", "previous", "paused"],
  info: ["maintenance"],
  bad: ["critical", "deny", "denied", "failed", "unhealthy", "excluded", "modified"],
};
export const toneOf = (word) => Object.keys(TONES).find((tone) => TONES[tone].includes(word)) ?? "plain";
export const toned = (tone, word) => html`<span class="badge ${tone}">${word}</span>`;
export const badge = (word) => (word ? toned(toneOf(word), word) : text(""));
export const code = (value) => html`<div class="mono">${text(value)}</div>`;
export const withCode = (text) => text.split("`").map((part, at) => (at % 2 ? html`<code>${part}</code>` : part));
export const hash = (value) => html`<span class="mono" title=${value}>${cut(value || "–", 18)}</span>`;
export const link = (address, name) => html`<a href=${address}><bdi>${cut(name, 80)}</bdi></a>`;
export const nodeLink = (name) => (name ? link(to("nodes", { name }), name) : text(""));
export const instanceLink = (name, node, id) => (id ? link(to("services", { name, node, id }), id) : text(""));
/** `object`: {key}, {prefix}, {entry}, {source, destination} or {policy}. */
export const versionsLink = (object, label = "Versions") => html`
  <div class="row"><a class="button" href=${to("history", object)}>${label}</a></div>`;
/** A service of another site, `peer:SITE/SERVICE`, has no page here. Its site is shown as a tag. */
export function serviceLink(name) {
  const [, site, service] = /^peer:([^/]+)\/(.*)$/.exec(name) ?? [];
  if (site) return html`${text(service)} ${tags([`at ${site}`])}`;
  return name && !["*", "(unknown)", "(others)"].includes(name) ? link(to("services", { name }), name) : text(name);
}
export const tags = (all) => all?.map((one) => html`<bdi class="tag" title=${one}>${cut(one, 48)}</bdi>`);
export const lines = (all) => all.map((one) => html`<div>${text(one)}</div>`);

export const Heading = ({ title, above, children }) => html`
  <div class="heading">
    <div>${above}<h1><bdi>${cut(title, 120)}</bdi></h1></div>
    <div class="row">${children}</div>
  </div>`;

export const Card = ({ title, tools, children }) => html`
  <section class="card" aria-label=${title}>
    <div class="head"><h2><bdi>${cut(title, 120)}</bdi></h2><div class="row">${tools}</div></div>
    ${children}
  </section>`;

export const Tile = ({ label, value = "…", note, tone = "", href }) => html`
  <${href ? "a" : "div"} class="tile" href=${href}>
    <span>${label}</span><strong>${text(value)}</strong><small class=${tone}>${note}</small>
  <//>`;

export const Facts = ({ of }) => html`
  <dl>${Object.entries(of).map(([name, value]) => value && html`<dt>${name}</dt><dd>${value}</dd>`)}</dl>`;

export const Tabs = ({ names, chosen }) => html`
  <nav class="tabs" aria-label="Tabs">${names.map(
    (tab) => html`
    <a href=${here({ tab, id: "" })} aria-current=${tab === chosen ? "page" : null}>${tab.replace("-", " ")}</a>`,
  )}
  </nav>
  ${
    asked().tab &&
    !names.includes(asked().tab) &&
    html`
    <p class="note warn" role="status">This page has no tab "${cut(asked().tab, 64)}".</p>`
  }`;

export const loginAddress = () => to("login", { back: asked().back ?? location.pathname + location.search });
export const LoginLink = () => html`<a href=${loginAddress()}>Log in again</a>`;

export const Problem = ({ error }) =>
  error &&
  html`
  <p class="note ${error.isNotice ? "" : error.status === 403 ? "warn" : "bad"}"
    role=${error.isNotice ? "status" : "alert"}>
    ${cut(error.message, 2000)} ${error.needsLogin && html`<${LoginLink} />`}
  </p>`;

/** Loads a module when it is first shown, and renders its export `part` with the other props. */
export function Lazy({ load, part, ...props }) {
  const [module, setModule] = useState({});
  const loadOnce = useRef(load).current;
  useLayoutEffect(() => {
    loadOnce().then(
      (data) => setModule({ data }),
      (error) => setModule({ error }),
    );
  }, [loadOnce]);
  return html`<${Loaded} of=${module}>${(exported) => h(exported[part], props)}<//>`;
}

/** Calls its child with the data of each answer in `of`, once all are there. */
export function Loaded({ of, children }) {
  const all = [of].flat();
  const error = all.find((one) => one.error)?.error;
  const isThere = all.every((one) => one.data !== undefined);
  const said = error && isThere ? { message: `${error.message} The data below may be out of date.` } : error;
  const waiting = !error && html`<p class="empty" aria-busy="true">Loading…</p>`;
  return html`<${Problem} error=${said} />${isThere ? children(...all.map((one) => one.data)) : waiting}`;
}

/**
 * Makes a control invalid while it has a `problem`, which is shown at once. `missing` and the browser's own checks are
 * shown when the form is to be saved. Returns the control's attributes, and the message.
 */
export function useChecked(id, { value, problem, missing }) {
  const [refusal, setRefusal] = useState();
  useLayoutEffect(
    () => document.getElementById(id).setCustomValidity(problem || missing || ""),
    [id, problem, missing],
  );
  const message = problem || (refusal?.value === value && refusal.message);
  const attributes = {
    "aria-invalid": message ? true : null,
    "aria-describedby": message ? `${id}-problem` : null,
    onInvalid: (event) => problem || setRefusal({ value, message: event.target.validationMessage }),
  };
  return [attributes, message && html`<small id="${id}-problem" class="bad">${message}</small>`];
}

/** A line; with `rows` a text; with `options` a choice among words or [value, label]. `hint` is a mere warning. */
export function Field({ label, set, options, value = "", problem, missing, hint, isLabelHidden, ...rest }) {
  const id = useId();
  const [checked, message] = useChecked(id, { value, problem, missing });
  // Browsers apply `autofocus` only while the page loads.
  useLayoutEffect(() => void (rest.autofocus && document.getElementById(id).focus()), [id, rest.autofocus]);
  const given = { id, value, onInput: (event) => set(event.target.value), autocomplete: "off", ...checked, ...rest };
  const choices = options?.map((one) => [one].flat()).map((one) => html`<option value=${one[0]}>${one.at(-1)}<//>`);
  return html`
    <div class="field">
      <label for=${id} class=${isLabelHidden ? "unseen" : null}>${label}</label>
      ${options ? h("select", given, choices) : h(rest.rows ? "textarea" : "input", { spellcheck: false, ...given })}
      ${message || (hint && html`<small class="warn">${hint}</small>`)}
    </div>`;
}

export const Switch = ({ label, on, set }) => html`
  <label class="switch">
    <input type="checkbox" checked=${Boolean(on)} onChange=${(event) => set(event.target.checked)} />${label}
  </label>`;

/** It also shows the text, so that nobody pastes what they have not seen. `isValid` may stop it. */
export function CopyText({ text, disabled, isShown, isValid = () => true, label = "Copy as CLI" }) {
  const [copied, setCopied] = useState();
  const [hasWorked, setWorked] = useState(false);
  const shown = useRef();
  useLayoutEffect(() => {
    if (!copied || !shown.current) return;
    getSelection().selectAllChildren(shown.current);
    setWorked(document.execCommand("copy")); // over plain HTTP a page has no navigator.clipboard
  }, [copied]);
  const isCopied = Boolean(copied) && copied.text === text;
  return html`
    <button type="button" class="quiet" disabled=${disabled}
      onClick=${() => isValid() && setCopied({ text })}>${label}</button>
    ${isCopied && hasWorked && html`<small role="status">Copied.</small>`}
    ${(isShown || isCopied) && html`<pre class="command" ref=${shown}>${text}</pre>`}`;
}
