// The frame: who is logged in, the menu, and the view that the address names. A view is loaded when it is opened.

import { h, render } from "./vendor/preact.js";
import { useErrorBoundary, useLayoutEffect, useState } from "./vendor/hooks.js";
import { asked, here, site, to } from "./address.js";
import { token } from "./api.js";
import { fromConsul } from "./consul.js";
import { Heading, Problem, cut, html, loginAddress } from "./parts.js";
import { askOtherTabs, identify, logOut, me, needsLogin, seesAll } from "./session.js";
import { LocalOnly, SiteSwitch, Unreachable, findLinks, findSites, isRemote, sites, useCurrentSites } from "./sites.js";
import * as overview from "./views/overview.js";
import * as services from "./views/services.js";
import { UnsavedChanges, loadPage } from "./drafts.js";
import { Notices } from "./notices.js";

/** Most visits begin at these, which ask for their data before anything is painted. */
const AT_HAND = { overview, services };

/** Its module in views/, its title, its icon, and what a token has to read for it. */
const VIEWS = [
  ["overview", "Overview", "M2 10h4l2-6 4 12 2-6h4"],
  ["services", "Services", "M10 2l7 4v8l-7 4-7-4V6zM3 6l7 4 7-4M10 10v8"],
  ["topology", "Topology", "M2 8h4v4H2zM14 2h4v4h-4zM14 14h4v4h-4zM6 10h4M14 4h-4v12h4"],
  ["flows", "Flows", "M3 6h14l-3-3M17 14H3l3 3"],
  ["intentions", "Intentions", "M10 2l7 3c0 7-2 10-7 13-5-3-7-6-7-13zM7 9l2 3 4-5"],
  ["gateways", "Gateways", "M12 3h5v14h-5M2 10h10M9 7l3 3-3 3"],
  ["config", "Configuration", "M3 6h14M3 14h14M7 3v6M13 11v6"],
  ["nodes", "Nodes", "M2 4h16v10H2zM7 17h6"],
  ["kv", "Key/value", "M2 4h6l2 2h8v10H2z"],
  ["history", "History", "M3 10a7 7 0 1014 0 7 7 0 00-14 0M10 6v4l3 2"],
  ["acl", "ACLs", "M4 9h12v8H4zM7 9V6a3 3 0 016 0v3"],
  ["ca", "Mesh CA", "M5 7a5 5 0 1010 0A5 5 0 005 7M7 11v7l3-2 3 2v-7", "operator"],
  ["servers", "Servers", "M3 3h14v6H3zM3 11h14v6H3zM6 6h1M6 14h1", "operator"],
  ["links", "Links", "M2 7h5v6H2zM13 7h5v6h-5zM7 10h6", "operator"],
  ["audit", "Audit", "M4 2h12v16H4zM7 6h6M7 10h6M7 14h3", "operator", "acl"],
];

/** For each view, the resources that it lists. */
const LISTS = {
  overview: ["service", "node", "intention"],
  services: ["service", "node", "intention"],
  topology: ["service", "node", "intention"],
  flows: ["service", "intention"],
  intentions: ["intention"],
  gateways: ["service", "node", "mesh"],
  config: ["service", "intention", "mesh"],
  nodes: ["node", "service"],
  kv: ["key"],
  history: ["service", "node", "intention", "key", "mesh"],
};
const PLURALS = { service: "services", node: "nodes", intention: "intentions", key: "keys", mesh: "mesh-wide entries" };

/** The views whose data does not cross a link. */
const LOCAL_VIEWS = ["audit"];

let [linkedDatacenter, shownLast] = [];

const titleOf = (view) => VIEWS.find(([name]) => name === view)?.[1];

function switchTheme() {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme ? dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  dataset.theme = isDark ? "light" : "dark";
  localStorage.setItem("theme", dataset.theme);
}

function Menu({ view }) {
  useCurrentSites();
  const shown = VIEWS.filter(([, , , ...needs]) => needs.every((what) => me.may("read", what))).filter(
    ([name]) => name !== "links" || sites.hasLinks,
  );
  const { subject } = me; // METHOD:SUB, or METHOD:SUB (EMAIL)
  const user = subject?.match(/ \((\S+)\)$/)?.[1] ?? subject;
  const name = token() ? user || me.self?.Description || me.self?.AccessorID : "Not logged in";
  const who = me.hasAcls ? name : "ACLs are disabled";
  const [isOpen, setOpen] = useState(false); // only on a narrow screen
  return html`
    <header class=${isOpen ? "open" : ""} onClick=${(event) => event.target.closest("a") && setOpen(false)}>
      <a class="skip" href="#main">Skip to content</a>
      <div class="brand">
        <img src="/ui/icon.svg" alt="" /><b>Rostra</b><span class="tag">${cut(site || (sites.local ?? ""), 64)}</span>
      </div>
      <button class="menu" aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>Menu</button>
      <${SiteSwitch} view=${view} />
      <nav aria-label="Views">${shown.map(
        ([name, title, icon]) => html`
        <a key=${name} href=${to(name)} aria-current=${name === view ? "page" : null}>
          <svg viewBox="0 0 20 20" aria-hidden="true"><path d=${icon} /></svg>${title}
        </a>`,
      )}
      </nav>
      <div class="row who">
        <bdi class="faint" title=${subject}>${cut(who ?? "", 48)}</bdi>
        ${token() && html`<button onClick=${logOut}>Log out</button>`}
        ${!token() && me.hasAcls && view !== "login" && html`<a class="button" href=${loginAddress()}>Log in</a>`}
        <button onClick=${switchTheme}>Theme</button>
      </div>
    </header>`;
}

function View({ name, me }) {
  const [{ module, error }, setLoaded] = useState({ module: AT_HAND[name] });
  const [defect] = useErrorBoundary((thrown) => reportError(thrown));
  useLayoutEffect(() => {
    const loading = name in AT_HAND ? null : import(`./views/${name}.js`);
    loading?.then(
      (module) => setLoaded({ module }),
      (error) => setLoaded({ error }),
    );
    document.title = [titleOf(name) ?? "Log in", site, "Rostra"].filter(Boolean).join(" · ");
  }, [name]);
  if (error || defect) return html`<${Problem} error=${error ?? defect} />`;
  return module ? h(module.default, { query: asked(), me }) : html`<p class="empty" aria-busy="true">Loading…</p>`;
}

function Filtered({ view }) {
  const hidden = (LISTS[view] ?? []).filter((resource) => !seesAll(resource)).map((resource) => PLURALS[resource]);
  if (me.isUnknown || !hidden.length) return null;
  if (me.error) return html`<p class="note warn">Cannot check your permissions. Results may be filtered.</p>`;
  return html`
    <p class="note warn filtered" role="status">
      <b>Results are filtered by ACLs.</b> ${token() ? "Your token" : "Without a token, you"} cannot read all
      ${" "}${new Intl.ListFormat("en").format(hidden)}.${" "}
      <a href=${loginAddress()}>${token() ? "Use another token" : "Log in"}</a>
    </p>`;
}

const NotFound = () => html`
  <${Heading} title="Page not found" />
  <p class="note">The web UI has no page at this URL. <a href=${to("overview")}>Go to the overview</a></p>`;

/** The view that the URL names, or undefined. */
function viewInUrl() {
  const path = location.pathname.replace(/^\/ui\/|\/$/g, "");
  if (["login", "oidc/callback"].includes(path)) return "login";
  return ["", sites.local].includes(path) ? "overview" : VIEWS.find(([name]) => name === path)?.[0];
}

function Content({ view, subject }) {
  if (!view) return html`<${NotFound} />`;
  if (isRemote() && LOCAL_VIEWS.includes(view)) return html`<${LocalOnly} view=${view} title=${titleOf(view)} />`;
  return html`<${View} key=${subject} name=${view} me=${me} />`;
}

function show() {
  const consul = fromConsul(location);
  if (consul) history.replaceState(null, "", consul.address);
  linkedDatacenter = consul?.datacenter ?? linkedDatacenter;
  if ((asked().dc ?? "") !== site) return loadPage(location.href);
  if ((site || linkedDatacenter) && !sites.names) return;
  const datacenter = site || sites.local;
  if (linkedDatacenter !== datacenter && sites.names?.includes(linkedDatacenter)) {
    return loadPage(here({ dc: linkedDatacenter }));
  }
  // Without a token, it is not yet known whether the login form comes first.
  if (me.isUnknown && (!token() || !viewInUrl())) return;
  const view = needsLogin() ? "login" : viewInUrl();
  if (!view) document.title = "Page not found · Rostra";
  const subject = `${view} ${asked().name} ${view === "services" && asked().id}`;
  render(
    html`
    <${Menu} view=${view} />
    <main id="main" tabindex="-1">
      <${Notices} />
      <${UnsavedChanges} />
      ${
        datacenter &&
        linkedDatacenter &&
        linkedDatacenter !== datacenter &&
        html`
        <p class="note warn">The link was for the datacenter ${cut(linkedDatacenter, 64)}. This is ${datacenter}.</p>`
      }
      ${isRemote() && view && view !== "login" && html`<${Unreachable} view=${view} me=${me} />`}
      <${Filtered} view=${view} />
      <${Content} view=${view} subject=${subject} />
    </main>`,
    document.getElementById("page"),
  );
  const isFocusedInside = document.activeElement.closest("main > *");
  if (shownLast && shownLast !== subject && !isFocusedInside) document.getElementById("main").focus();
  shownLast = subject;
}

addEventListener("popstate", () => {
  linkedDatacenter = undefined;
  show();
});
addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.closest("input, textarea, select")) return;
  event.preventDefault();
  document.querySelector("input[type=search]")?.focus();
});
document.documentElement.dataset.theme = localStorage.getItem("theme") ?? "";
show();
const named = findSites();
await identify();
if (!viewInUrl()) await named;
show();
if (needsLogin()) askOtherTabs();
await named;
show();
if (!sites.hasLinks && !needsLogin() && me.may("read", "operator")) findLinks().then(() => sites.hasLinks && show());
