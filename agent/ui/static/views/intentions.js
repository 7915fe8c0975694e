// Who may call whom: as a list, and as a matrix of what holds for each pair.

import { useState } from "../vendor/hooks.js";
import { amend, go, here } from "../address.js";
import { useLive } from "../api.js";
import { Card, Drawer, Field, Heading, Loaded, Tabs, badge, cut, html, link, toneOf } from "../parts.js";
import { Exports, Table } from "../table.js";
import { ENDS } from "../traffic.js";
import { IntentionEditor } from "./intention.js";

const SIDE_MAX = 40;
const COLUMNS = [...ENDS, ["Action", "Action", badge], ["Precedence"], ["Description"]];
const close = () => go(here({ source: "", destination: "", new: "" }));

function Matrix({ rows, otherwise, query }) {
  const actions = new Map(rows.map((row) => [`${row.Source}\n${row.Destination}`, row.Action]));
  const own = (source, destination) => actions.get(`${source}\n${destination}`);
  const holds = (from, to) => own(from, to) ?? own("*", to) ?? own(from, "*") ?? own("*", "*") ?? otherwise;
  const side = (field, filter = "") =>
    [...new Set(["*", ...rows.map((row) => row[field])])].filter((name) => name.includes(filter)).sort();
  const [sources, destinations] = [side("Source", query.from), side("Destination", query.to)];
  const across = destinations.slice(0, SIDE_MAX);
  const title = (name) => html`<bdi title=${name}>${name === "*" ? "any other" : cut(name, 20)}</bdi>`;
  function cell(source, destination) {
    const action = holds(source, destination);
    const look = own(source, destination) ? `own ${toneOf(action)}` : "plain";
    return html`<td><a class=${look} href=${here({ source, destination })}>${action}</a></td>`;
  }
  const tools = html`
    <${Field} label="From" type="search" value=${query.from} set=${(from) => amend({ from })} />
    <${Field} label="To" type="search" value=${query.to} set=${(to) => amend({ to })} />
    <${Exports} name="matrix" rows=${sources}
      columns=${[["Source", (from) => from], ...destinations.map((to) => [to, (from) => holds(from, to)])]} />`;
  return html`
    <${Card} title="Matrix" tools=${tools}>
      <div class="scrolls"><table class="matrix" aria-label="Matrix">
        <thead><tr>
          <th scope="col" class="faint">from ↓ to →</th>${across.map((to) => html`<th scope="col">${title(to)}</th>`)}
        </tr></thead>
        <tbody>${sources.slice(0, SIDE_MAX).map((from) => html`
          <tr><th scope="row">${title(from)}</th>${across.map((to) => cell(from, to))}</tr>`)}
        </tbody>
      </table></div>
      <p class="pages">
        A filled cell has an intention of its own. The others follow from a wildcard or the default.
        ${Math.max(sources.length, destinations.length) > SIDE_MAX && ` A side shows ${SIDE_MAX}: filter for the rest.`}
      </p>
    <//>`;
}

function Pair() {
  const [[source, setSource], [destination, setDestination]] = [useState(""), useState("")];
  function next(event) {
    event.preventDefault();
    amend({ source: source.trim(), destination: destination.trim() });
  }
  return html`
    <form class="stack" onSubmit=${next}>
      <${Field} label="Source" placeholder="a service, or *" required value=${source} set=${setSource} />
      <${Field} label="Destination" placeholder="a service, or *" required value=${destination} set=${setDestination} />
      <div><button class="primary">Continue</button></div>
    </form>`;
}

export default function Intentions({ query }) {
  const { tab = "list", source, destination } = query;
  const entries = useLive("config/service-intentions");
  const otherwise = entries.headers?.get("X-Rostra-Default-Intention");
  const rows = entries.data?.flatMap((entry) => entry.Sources.map((one) => (
    { ...one, Source: one.Name, Destination: entry.Name, Action: one.Action || "by request" }
  )));
  const matrix = () => html`<${Matrix} rows=${rows} otherwise=${otherwise} query=${query} />`;
  return html`
    <${Heading} title="Intentions">
      <span class="faint">Without an intention: ${badge(otherwise)}</span>
      <a class="button primary" href=${here({ new: true })}>New intention</a>
    <//>
    <${Tabs} names=${["list", "matrix"]} chosen=${tab} />
    ${tab === "matrix" ? html`<${Loaded} of=${entries}>${matrix}<//>` : html`
      <${Table} title="Intentions" of=${entries} rows=${rows} columns=${COLUMNS}
        actions=${(row) => link(here({ source: row.Source, destination: row.Destination }), "Edit")}
        empty="There is no intention that you may see." />`}
    ${source && destination ? html`
      <${Drawer} key=${[source, destination].join()} title="${source} → ${destination}" close=${close}>
        <${IntentionEditor} source=${source} destination=${destination} done=${close} />
      <//>` : query.new && html`<${Drawer} title="New intention" close=${close}><${Pair} /><//>`}`;
}
