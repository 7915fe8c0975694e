// What all views are made of. Whatever the cluster says becomes a text node, never markup.

import { h } from "./vendor/preact.js";
import { useId, useLayoutEffect, useRef, useState } from "./vendor/hooks.js";
import htm from "./vendor/htm.js";
import { asked, here, to, watchNavigation } from "./address.js";
import { announce, refresh } from "./api.js";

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
  <nav class="tabs" aria-label="Tabs">${names.map((tab) => html`
    <a href=${here({ tab, id: "" })} aria-current=${tab === chosen ? "page" : null}>${tab.replace("-", " ")}</a>`)}
  </nav>
  ${asked().tab && !names.includes(asked().tab) && html`
    <p class="note warn" role="status">This page has no tab "${cut(asked().tab, 64)}".</p>`}`;

export const Problem = ({ error }) => error && html`
  <p class="note ${error.isNotice ? "" : error.status === 403 ? "warn" : "bad"}"
    role=${error.isNotice ? "status" : "alert"}>${cut(error.message, 2000)}</p>`;

/** Loads a module when it is first shown, and renders its export `part` with the other props. */
export function Lazy({ load, part, ...props }) {
  const [module, setModule] = useState({});
  useLayoutEffect(() => {
    load().then((data) => setModule({ data }), (error) => setModule({ error }));
  }, []);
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

/** A line; with `rows` a text; with `options` a choice among words or [value, label]. */
export function Field({ label, set, options, value = "", ...rest }) {
  const id = useId();
  // Browsers apply `autofocus` only while the page loads.
  useLayoutEffect(() => void (rest.autofocus && document.getElementById(id).focus()), []);
  const given = { id, value, onInput: (event) => set(event.target.value), autocomplete: "off", ...rest };
  const choices = options?.map((one) => [one].flat()).map((one) => html`<option value=${one[0]}>${one.at(-1)}<//>`);
  return html`
    <div class="field">
      <label for=${id}>${label}</label>
      ${options ? h("select", given, choices) : h(rest.rows ? "textarea" : "input", { spellcheck: false, ...given })}
    </div>`;
}

export const Switch = ({ label, on, set }) => html`
  <label class="switch">
    <input type="checkbox" checked=${Boolean(on)} onChange=${(event) => set(event.target.checked)} />${label}
  </label>`;

/** A panel at the side. The browser keeps the focus in it, and Escape closes it. */
export function Drawer({ title, close, children }) {
  const dialog = useRef();
  useLayoutEffect(() => {
    const opener = document.activeElement;
    dialog.current.showModal();
    return () => setTimeout(() => opener?.focus({ preventScroll: true }));
  }, []);
  return html`
    <dialog ref=${dialog} aria-label=${title} onClose=${close}>
      <div class="head"><h2>${title}</h2><button onClick=${close}>Close</button></div>
      <div class="stack">${children}</div>
    </dialog>`;
}

/** It also shows the command, so that nobody pastes what they have not seen. */
export function CopyAsCli({ command, disabled, label = "Copy as CLI" }) {
  const [clicks, setClicks] = useState(0);
  const shown = useRef();
  useLayoutEffect(() => {
    if (!clicks) return;
    getSelection().selectAllChildren(shown.current);
    if (document.execCommand("copy")) announce("Copied."); // over plain HTTP a page has no navigator.clipboard
  }, [clicks]);
  return html`
    <button class="quiet" disabled=${disabled} onClick=${() => setClicks(clicks + 1)}>${label}</button>
    ${clicks > 0 && html`<pre class="command" ref=${shown}>${command}</pre>`}`;
}

/**
 * The button of every change. `sure` is a question to confirm first.
 * `done` gets the result of `run`. It is not called if the user has left the editor meanwhile, because it may navigate.
 */
export function Action({ label, run, command, sure, done, disabled, kind = sure ? "" : "primary" }) {
  const [{ isBusy, error }, setState] = useState({});
  const group = useRef();
  async function act() {
    if (sure && !confirm(sure)) return;
    const hasNavigated = watchNavigation();
    // Neither sign is enough: a filter changes the URL, and a live query may remove the button of what was deleted.
    const hasLeft = () => hasNavigated() && !group.current;
    setState({ isBusy: true });
    try {
      const result = await run();
      setState({});
      announce({ Save: "Saved.", Delete: "Deleted." }[label.split(" ")[0]] ?? "Done.");
      if (!hasLeft()) done?.(result);
    } catch (error) {
      setState({ error });
      if (hasLeft()) announce(`${label} failed: ${error.message}`);
    }
    refresh();
  }
  return html`
    <div class="row action" role="group" aria-label=${label} ref=${group}>
      <button class=${kind} disabled=${disabled || isBusy} onClick=${act}>${label}</button>
      <${CopyAsCli} command=${command} disabled=${disabled} label=${sure && `Copy "${label}" as CLI`} />
      <${Problem} error=${error} />
    </div>`;
}

/** Beside a draft whose original has changed. */
export const Overtaken = ({ reload }) => html`
  <p class="note warn" role="status">
    Someone else changed this after you opened it. <button onClick=${reload}>Discard my changes</button>
  </p>`;
