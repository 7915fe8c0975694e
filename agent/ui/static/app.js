// The frame: who is logged in, the menu, and the view that the address names. A view is loaded when it is opened.

import { h, render } from "./vendor/preact.js";
import { useEffect, useErrorBoundary, useLayoutEffect, useState } from "./vendor/hooks.js";
import { asked, to } from "./address.js";
import { call, keepToken, token, usePolled } from "./api.js";
import { Problem, cut, html } from "./parts.js";
import * as overview from "./views/overview.js";
import * as services from "./views/services.js";

/** Most visits begin at these, which ask for their data before anything is painted. */
const AT_HAND = { overview, services };

/** Its module in views/, its title, its icon, and what a token has to read for it. */
const VIEWS = [
  ["overview", "Overview", "M2 10h4l2-6 4 12 2-6h4"],
  ["services", "Services", "M10 2l7 4v8l-7 4-7-4V6zM3 6l7 4 7-4M10 10v8"],
  ["topology", "Topology", "M2 8h4v4H2zM14 2h4v4h-4zM14 14h4v4h-4zM6 10h4M14 4h-4v12h4"],
  ["flows", "Flows", "M3 6h14l-3-3M17 14H3l3 3"],
  ["intentions", "Intentions", "M10 2l7 3c0 7-2 10-7 13-5-3-7-6-7-13zM7 9l2 3 4-5"],
  ["nodes", "Nodes", "M2 4h16v10H2zM7 17h6"],
  ["kv", "Key/value", "M2 4h6l2 2h8v10H2z"],
  ["acl", "ACL", "M4 9h12v8H4zM7 9V6a3 3 0 016 0v3"],
  ["ca", "Mesh CA", "M5 7a5 5 0 1010 0A5 5 0 005 7M7 11v7l3-2 3 2v-7", "operator"],
  ["servers", "Servers", "M3 3h14v6H3zM3 11h14v6H3zM6 6h1M6 14h1", "operator"],
  ["audit", "Audit", "M4 2h12v16H4zM7 6h6M7 10h6M7 14h3", "operator", "acl"],
];

/** `me.may` only spares the reader what would be refused. The servers decide. */
async function whoAmI() {
  const rights = ["operator", "acl"].flatMap((Resource) => ["read", "write"].map((Access) => ({ Resource, Access })));
  try {
    const self = await call("GET", "acl/token/self");
    const answers = await call("POST", "internal/acl/authorize", rights).catch(() => []);
    const may = (access, what) => !answers.some((one) => one.Access === access && one.Resource === what && !one.Allow);
    return { self, may, hasAcls: true };
  } catch (error) {
    return { may: () => error.status !== 403, hasAcls: error.status !== 401, isRefused: error.status === 403 };
  }
}

async function logOut() {
  // A token that was pasted may be in use elsewhere.
  if (sessionStorage.getItem("made-here")) await call("POST", "acl/logout").catch(() => {});
  sessionStorage.removeItem("made-here");
  keepToken("");
  location.assign(to("login"));
}

function switchTheme() {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme ? dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  dataset.theme = isDark ? "light" : "dark";
  localStorage.setItem("theme", dataset.theme);
}

const loginAddress = () => to("login", { back: asked().back ?? location.pathname + location.search });

function Menu({ view, me }) {
  const shown = VIEWS.filter(([, , , ...needs]) => needs.every((what) => me.may("read", what)));
  const datacenter = usePolled("catalog/datacenters", Infinity).data?.[0];
  const who = me.hasAcls ? me.self?.Description || me.self?.AccessorID : "Access control is off";
  return html`
    <header>
      <a class="skip" href="#main">Skip to the content</a>
      <div class="brand"><img src="/ui/icon.svg" alt="" /><b>Rostra</b><span class="tag">${datacenter}</span></div>
      <nav aria-label="Views">${shown.map(([name, title, icon]) => html`
        <a key=${name} href=${to(name)} aria-current=${name === view ? "page" : null}>
          <svg viewBox="0 0 20 20" aria-hidden="true"><path d=${icon} /></svg>${title}
        </a>`)}
      </nav>
      <div class="row who">
        <bdi class="faint">${cut(who ?? "", 48)}</bdi>
        ${token() && html`<button onClick=${logOut}>Log out</button>`}
        ${!token() && me.hasAcls && html`<a class="button" href=${loginAddress()}>Log in</a>`}
        <button onClick=${switchTheme}>Theme</button>
      </div>
    </header>`;
}

function Announcements() {
  const [said, setSaid] = useState([]);
  useEffect(() => addEventListener("announce", ({ detail }) => {
    setSaid((all) => [...all, detail]);
    setTimeout(() => setSaid((all) => all.slice(1)), 6000);
  }), []);
  return html`<div class="said" role="status">${said.slice(-4).map((one) => html`<p>${cut(one, 400)}</p>`)}</div>`;
}

function View({ name, me }) {
  const [{ module, error }, setLoaded] = useState({ module: AT_HAND[name] });
  const [defect] = useErrorBoundary((thrown) => reportError(thrown));
  useLayoutEffect(() => {
    const loading = module ? null : import(`./views/${name}.js`);
    loading?.then((module) => setLoaded({ module }), (error) => setLoaded({ error }));
    document.title = `${VIEWS.find(([one]) => one === name)?.[1] ?? "Log in"} · Rostra`;
  }, []);
  if (error || defect) return html`<${Problem} error=${error ?? defect} />`;
  return module ? h(module.default, { query: asked(), me }) : html`<p class="empty" aria-busy="true">Loading…</p>`;
}

let me = { may: () => false, hasAcls: true, isUnknown: true };
let shownLast;

function show() {
  const words = location.pathname.split("/"); // a bookmark of Consul's page has the datacenter first
  const isLogin = me.isRefused || words.includes("login") || words.includes("oidc");
  const view = isLogin ? "login" : (VIEWS.find(([name]) => words.includes(name)) ?? VIEWS[0])[0];
  const subject = `${view} ${asked().name}`;
  render(html`
    <${Menu} view=${view} me=${me} />
    <main id="main" tabindex="-1">
      ${me.self && !token() && !isLogin && html`
        <p class="note">You see only what needs no token. <a href=${loginAddress()}>Log in</a> to see more.</p>`}
      <${View} key=${subject} name=${view} me=${me} />
      <${Announcements} />
    </main>`, document.getElementById("page"));
  if (shownLast && shownLast !== subject) document.getElementById("main").focus();
  shownLast = subject;
}

addEventListener("popstate", show);
addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.closest("input, textarea, select")) return;
  event.preventDefault();
  document.querySelector("input[type=search]")?.focus();
});
document.documentElement.dataset.theme = localStorage.getItem("theme") ?? "";
show();
me = await whoAmI();
show();
