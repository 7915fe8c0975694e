// Who may call whom: as a list, and as a matrix of what holds for each pair.

import { useState } from "../vendor/hooks.js";
import { amend, go, here } from "../address.js";
import { part, usePolled } from "../api.js";
import { sourceOf, useIntentions, useOwners } from "../decisions.js";
import { HostDenies } from "../host-denies.js";
import { Card, Field, Heading, Loaded, Tabs, badge, cut, html, link, toneOf } from "../parts.js";
import { Exports, Table } from "../table.js";
import { ENDS } from "../traffic.js";
import { IntentionEditor } from "./intention.js";
import { Drawer } from "../drawer.js";

const SIDE_MAX = 40;
const COLUMNS = [...ENDS, ["Action", "Action", badge], ["Precedence"], ["Description"], ["Owner"]];
const close = () => go(here({ source: "", destination: "", new: "", id: "" }));

function Matrix({ intentions: { rows, own, holds }, query }) {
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
          <th scope="col" class="faint">from ↓ to →</th>
          ${across.map((to) => html`<th scope="col">${title(to)}</th>`)}
        </tr></thead>
        <tbody>${sources.slice(0, SIDE_MAX).map(
          (from) => html`
          <tr><th scope="row">${title(from)}</th>${across.map((to) => cell(from, to))}</tr>`,
        )}
        </tbody>
      </table></div>
      <p class="pages">
        A filled cell has its own intention. The others come from a wildcard intention or the default.
        ${Math.max(sources.length, destinations.length) > SIDE_MAX && ` Only ${SIDE_MAX} names are shown per axis.`}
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
      <${Field} label="Source" placeholder="a service, or *" required pattern=".*\\S.*"
        value=${source} set=${setSource} />
      <${Field} label="Destination" placeholder="a service, or *" required pattern=".*\\S.*"
        value=${destination} set=${setDestination} />
      <div><button class="primary">Continue</button></div>
    </form>`;
}

export default function Intentions({ query }) {
  const byId = usePolled(query.id && `connect/intentions/${part(query.id)}`, Infinity);
  const { tab = "list", source = byId.data?.SourceName, destination = byId.data?.DestinationName } = query;
  const intentions = useIntentions();
  const { entries, otherwise } = intentions;
  const rows = useOwners(intentions.rows);
  const { service } = query;
  const mayApply = (row) =>
    [sourceOf(row.Source).Peer ? "" : row.Source, row.Destination].some((name) =>
      ["*", service.toLowerCase()].includes(name.toLowerCase()),
    );
  const owner = rows?.find((row) => row.Source === source && row.Destination === destination)?.Owner;
  const matrix = () => html`<${Matrix} intentions=${intentions} query=${query} />`;
  return html`
    <${Heading} title="Intentions">
      <span class="faint">Default: ${badge(otherwise)}</span>
      <a class="button primary" href=${here({ new: true })}>New intention</a>
    <//>
    ${(byId.error || byId.data === null) && html`<p class="note warn">No intention with this ID was found.</p>`}
    <${HostDenies} />
    <${Tabs} names=${["list", "matrix"]} chosen=${tab} />
    ${
      service &&
      tab !== "matrix" &&
      html`
      <p class="note" role="status">
        These intentions name ${cut(service, 80)}, or have a wildcard that covers it.${" "}
        ${link(here({ service: "" }), "Show all intentions")}
      </p>`
    }
    ${
      tab === "matrix"
        ? html`<${Loaded} of=${entries}>${matrix}<//>`
        : html`
      <${Table} title="Intentions" of=${entries} rows=${service ? rows?.filter(mayApply) : rows} columns=${COLUMNS}
        actions=${(row) => link(here({ source: row.Source, destination: row.Destination }), "Edit")}
        empty="No intentions found." />`
    }
    ${
      source && destination
        ? html`
      <${Drawer} key=${[source, destination].join()} title="${source} → ${destination}" close=${close}>
        ${
          owner &&
          html`
          <p class="note warn">This intention belongs to "${owner}", whose next run may undo a change.</p>`
        }
        <${IntentionEditor} source=${source} destination=${destination} done=${close} />
      <//>`
        : query.new && html`<${Drawer} title="New intention" close=${close}><${Pair} /><//>`
    }`;
}
