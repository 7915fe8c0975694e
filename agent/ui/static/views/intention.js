// The editor of one intention. Before it saves, it shows the lint, the decision, and the real flows that change.
//
// It writes the whole entry of the destination, with the index at which it was read.

import { useState } from "../vendor/hooks.js";
import { withQuery } from "../address.js";
import { entryChange, part, useAsked, usePolled } from "../api.js";
import { HostDenies } from "../host-denies.js";
import {
  Action, Facts, Field, Loaded, Overtaken, Problem, badge, counted, html, lines, text, time, versionsLink,
} from "../parts.js";
import { isRemote } from "../sites.js";
import { Table } from "../table.js";
import { Gaps } from "../traffic.js";
import { L7, nameOf, sourceOf } from "../decisions.js";
import { Permissions, emptyPath, newPermission } from "./permissions.js";

const LOCAL_ONLY = { isNotice: true, message: "This preview is not available for another datacenter." };
const CHANGES = [
  ["Call", (one) => [one.Source, "→", one.Destination, one.Method, one.Route].filter(Boolean).join(" ")],
  ["Before", "Was", badge],
  ["After", "Becomes", badge],
  ["Attempts", "Requests"], // the destination counts each retry
  ["Last seen", "Last", time],
];

export const Explanation = ({ of }) => html`
  <${Facts} of=${{
    Decision: badge(of.Allowed ? "allowed" : "denied"),
    Intention: text(of.Winner),
    Reason: lines(of.Because),
    Overrides: of.Overruled.length > 0 && lines(of.Overruled),
    Default: of.Default,
  }} />`;

/** `allows`: it begins with a draft that lets `request` through. */
export function IntentionEditor(props) {
  const found = usePolled(`config/service-intentions/${part(props.destination)}`);
  const [round, setRound] = useState(0);
  const none = { Kind: "service-intentions", Name: props.destination, Sources: [] };
  return html`
    <${HostDenies} source=${props.source} destination=${props.destination} />
    <${Loaded} of=${found}>${(stored) => html`
      <${Draft} key=${round} ...${props} stored=${stored ?? none} reload=${() => setRound(round + 1)} />`}
    <//>
    ${versionsLink({ source: props.source, destination: props.destination })}`;
}

/** In a path of the ledger `*` is one segment, and `**` any rest. */
function permissionFor({ method = "GET", path = "/" }) {
  const pattern = path.replace(/\*\*|[^\w/-]/g, (sign) => ({ "**": ".*", "*": "[^/]+" })[sign] ?? `\\${sign}`);
  const place = path.includes("*") ? { PathRegex: pattern } : { PathExact: path };
  return { Action: "allow", HTTP: { ...place, Methods: [method] } };
}

function firstForm(base, old, allows, request) {
  // An intention about requests gets one more permission. A plain allow would open all that it keeps closed.
  const given = (old ?? base.Sources.find((one) => nameOf(one) === "*"))?.Permissions;
  const permissions = given && allows ? [permissionFor(request), ...given] : given;
  return {
    action: permissions ? L7 : allows ? "allow" : (old?.Action ?? "allow"),
    permissions: permissions ?? [newPermission()],
    description: old?.Description ?? "",
  };
}

/** {entry} as the form would make it, or {error}. */
function drafted(base, source, form) {
  const at = base.Sources.findIndex((one) => nameOf(one) === source);
  const { Action, Permissions, ...kept } = base.Sources[at] ?? sourceOf(source);
  if (form.action === "remove") return { entry: { ...base, Sources: base.Sources.toSpliced(at, 1) } };
  const error = form.action === L7 && (form.error ?? emptyPath(form.permissions));
  if (error) return { error };
  const rule = form.action === L7 ? { Permissions: form.permissions } : { Action: form.action };
  const own = { ...kept, ...rule, Description: form.description };
  return { entry: { ...base, Sources: at < 0 ? [...base.Sources, own] : base.Sources.with(at, own) } };
}

function Draft({ source, destination, request = {}, allows, stored, reload, done }) {
  const [base] = useState(stored);
  const old = base.Sources.find((one) => nameOf(one) === source);
  const [form, setForm] = useState({ method: "GET", path: "/", ...request, ...firstForm(base, old, allows, request) });
  const bound = (name) => ({ value: form[name], set: (value) => setForm((was) => ({ ...was, [name]: value })) });
  const { entry, error } = drafted(base, source, form);
  const change = entry && entryChange(entry, { deletes: !entry.Sources.length });
  const written = change?.body.Write?.[0];
  const call = { source, destination, method: form.method, path: form.path };
  const lint = useAsked(written && "connect/intentions/lint", written);
  const why = useAsked(written && withQuery("connect/intentions/explain", call), written);
  // Every host reads its ledger for this, so a description that is being typed is left out.
  const rules = written ? entryChange(drafted(base, source, { ...form, description: "" }).entry) : change;
  const affected = useAsked(rules && !isRemote() && "connect/flows/simulate?since=14d", rules?.body);
  const simulated = isRemote() ? { error: LOCAL_ONLY } : affected;
  const isByRequest = form.action === L7;
  const fault = error ?? lint.error;
  return html`
    <div class="fields">
      <${Field} label="Action" options=${["allow", "deny", L7, ...(old ? [["remove", "delete intention"]] : [])]}
        value=${form.action} set=${(action) => setForm((was) => ({ ...was, action, error: undefined }))} />
      <${Field} label="Description" ...${bound("description")} />
    </div>
    ${isByRequest && html`
      <${Permissions} permissions=${form.permissions} error=${form.error}
        set=${(permissions, error) => setForm((was) => ({ ...was, permissions, error }))} />`}
    <h3>Preview</h3>
    ${isByRequest && html`
      <div class="fields">
        <${Field} label="Test method" ...${bound("method")} /><${Field} label="Test path" ...${bound("path")} />
      </div>`}
    <${Problem} error=${fault} />
    ${!fault && written && html`
      <${Loaded} of=${[lint, why]}>${(remarks, told) => html`
        ${remarks.map((remark) => html`<p class="note warn">${remark.Text}</p>`)}
        ${!remarks.length && html`<p class="note good">No lint warnings.</p>`}
        <${Explanation} of=${told} />`}
      <//>`}
    ${!fault && html`
      <${Gaps} of=${simulated.data} />
      ${simulated.data?.FilteredByACLs && html`
        <p class="note warn">Flows are filtered by ACLs. This change may affect traffic that you cannot see.</p>`}
      <${Table} title="Affected traffic" of=${simulated} rows=${simulated.data?.Changes} columns=${CHANGES}
        size=${8} empty="None of the ${counted(simulated.data?.Flows ?? 0, "flow")} in the last 14 days." />`}
    ${stored.ModifyIndex !== base.ModifyIndex && html`<${Overtaken} reload=${reload} />`}
    <${Action} label="Save intention" ...${change} disabled=${!change || fault?.status === 400} done=${done} />`;
}
