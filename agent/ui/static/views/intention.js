// The editor of one intention. Before it saves, it shows the lint, the decision, and the real flows that change.
//
// It writes the whole entry of the destination, with the index at which it was read.

import { useRef, useState } from "../vendor/hooks.js";
import { withQuery } from "../address.js";
import { entryChange, part, useAsked, usePolled } from "../api.js";
import { HostDenies } from "../host-denies.js";
import { Facts, Field, Loaded, Problem, badge, counted, html, lines, text, time, versionsLink } from "../parts.js";
import { isRemote } from "../sites.js";
import { Table } from "../table.js";
import { Gaps } from "../traffic.js";
import { L7, nameOf, sourceOf } from "../decisions.js";
import { Permissions, fromJson, isIncomplete, newPermission } from "./permissions.js";
import { useDraft } from "../drafts.js";
import { Form } from "../form.js";
import { useServices } from "../catalog.js";
import { seesAll } from "../session.js";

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
  const none = { Kind: "service-intentions", Name: props.destination, Sources: [] };
  return html`
    <${HostDenies} source=${props.source} destination=${props.destination} />
    <${Loaded} of=${found}>${(stored) => html`
      <${Draft} ...${props} stored=${stored ?? none} />`}
    <//>
    ${versionsLink({ source: props.source, destination: props.destination })}`;
}

/** In a path of the ledger `*` is one segment, and `**` any rest. */
function permissionFor({ method = "GET", path = "/" }) {
  const pattern = path.replace(/\*\*|[^\w/-]/g, (sign) => ({ "**": ".*", "*": "[^/]+" })[sign] ?? `\\${sign}`);
  const place = path.includes("*") ? { PathRegex: pattern } : { PathExact: path };
  return { Action: "allow", HTTP: { ...place, Methods: [method] } };
}

const isNamed = (source, name) => nameOf(source).toLowerCase() === name.toLowerCase();
const DENY_THE_REST = [{ Action: "deny", HTTP: { PathPrefix: "/" } }];

function firstForm(base, old, allows, request) {
  // A chosen route, or an intention about requests, gets one permission. A plain allow would open all other routes.
  const own = (old ?? base.Sources.find((one) => nameOf(one) === "*"))?.Permissions;
  const given = own ?? (allows && request.isChosen ? DENY_THE_REST : undefined);
  // It goes just before the deny that matched, so that all earlier denies still apply.
  const at = own ? (own[request.deniedBy]?.Action === "deny" ? Number(request.deniedBy) : own.length) : 0;
  const permissions = given && allows ? given.toSpliced(at, 0, permissionFor(request)) : given;
  return {
    action: permissions ? L7 : allows ? "allow" : (old?.Action ?? "allow"),
    permissions: permissions ?? [newPermission()],
    description: old?.Description ?? "",
  };
}

/** The entry as the form would make it, or undefined while a field has a problem. */
function drafted(base, source, form) {
  const at = base.Sources.findIndex((one) => isNamed(one, source));
  const { Action, Permissions, ...kept } = base.Sources[at] ?? sourceOf(source);
  if (form.action === "remove") return { ...base, Sources: base.Sources.filter((_, i) => i !== at) };
  const isInvalid = isIncomplete(form.permissions) || (form.json !== undefined && fromJson(form.json).error);
  if (form.action === L7 && isInvalid) return;
  const rule = form.action === L7 ? { Permissions: form.permissions } : { Action: form.action };
  const own = { ...kept, ...rule, Description: form.description };
  return { ...base, Sources: at < 0 ? [...base.Sources, own] : base.Sources.with(at, own) };
}

/** A name that no service has is often a typing error, which makes a deny useless. */
function useUnknownNames(...names) {
  const known = useServices().data?.map((service) => service.Name.toLowerCase());
  const isUnknown = (name) => name !== "*" && !sourceOf(name).Peer && !known.includes(name.toLowerCase());
  const otherwise = seesAll("service", "node") ? "" : ", or you may not read it";
  return [...new Set(known ? names.filter(isUnknown) : [])].map(
    (name) => `No service is named "${name}"${otherwise}. Check the spelling.`,
  );
}

function Draft({ source, destination, request = {}, allows, stored, done }) {
  const old = stored.Sources.find((one) => isNamed(one, source));
  // If someone else deletes a deny, the form must not fall back to the default for a new intention, which allows.
  const lastSeen = useRef();
  lastSeen.current = old ?? lastSeen.current;
  const draft = useDraft({
    id: ["intention", source, destination, ...(allows ? [request.method, request.path] : [])].join("\n"),
    title: `the intention ${source} → ${destination}`,
    stored: firstForm(stored, lastSeen.current, allows, request),
    exists: Boolean(old),
    version: stored.ModifyIndex ?? 0,
  });
  const form = draft.value;
  const [test, setTest] = useState({ method: request.method ?? "GET", path: request.path ?? "/" });
  const bound = (name) => ({ value: form[name], set: (value) => draft.set({ [name]: value }) });
  const tested = (name) => ({ value: test[name], set: (value) => setTest((was) => ({ ...was, [name]: value })) });
  const base = { ...stored, ModifyIndex: draft.version };
  const entry = drafted(base, source, form);
  const change = entry && entryChange(entry, { deletes: !entry.Sources.length });
  const written = change?.body.Write?.[0];
  const lint = useAsked(written && "connect/intentions/lint", written);
  const why = useAsked(written && withQuery("connect/intentions/explain", { source, destination, ...test }), written);
  // Every host reads its ledger for this, so a description that is being typed is left out.
  const rules = written ? entryChange(drafted(base, source, { ...form, description: "" })) : change;
  const affected = useAsked(rules && !isRemote() && "connect/flows/simulate?since=14d", rules?.body);
  const simulated = isRemote() ? { error: LOCAL_ONLY } : affected;
  const unknown = useUnknownNames(source, destination);
  const [isByRequest, isDeletion] = [form.action === L7, form.action === "remove"];
  const hasPreview = change && !lint.error;
  const save = {
    label: isDeletion ? "Delete intention" : "Save intention",
    effect: isDeletion && "A wildcard intention or the default then decides these calls.",
    ...change,
    disabled: lint.error?.status === 400,
    done,
  };
  const current =
    old && html`<${Field} label="Current intention" rows="6" readonly value=${JSON.stringify(old, null, 2)} />`;
  return html`
    <${Form} draft=${draft} save=${save} current=${current}>
      ${
        !old &&
        lastSeen.current &&
        !draft.isOvertaken &&
        html`
        <p class="note warn" role="status">This intention was deleted. Saving creates it again.</p>`
      }
      <div class="fields">
        <${Field} label="Action" ...${bound("action")}
          problem=${isByRequest && !form.permissions.length && "Add a permission, or choose another action."}
          options=${["allow", "deny", L7, ...(old || isDeletion ? [["remove", "delete intention"]] : [])]} />
        <${Field} label="Description" ...${bound("description")} />
      </div>
      ${isByRequest && html`<${Permissions} permissions=${form.permissions} text=${form.json} change=${draft.set} />`}
      <h3>Preview</h3>
      ${
        isByRequest &&
        html`
        <div class="fields">
          <${Field} label="Test method" ...${tested("method")} /><${Field} label="Test path" ...${tested("path")} />
        </div>`
      }
      ${!change && html`<p class="faint">Correct the marked fields to see the preview.</p>`}
      <${Problem} error=${lint.error} />
      ${
        hasPreview &&
        written &&
        html`
        <${Loaded} of=${[lint, why]}>${(remarks, told) => {
          const warnings = [...(isDeletion ? [] : unknown), ...remarks.map((remark) => remark.Text)];
          return html`
            ${warnings.map((warning) => html`<p class="note warn">${warning}</p>`)}
            ${!warnings.length && html`<p class="note good">No lint warnings.</p>`}
            <${Explanation} of=${told} />`;
        }}<//>`
      }
      ${
        hasPreview &&
        html`
        <${Gaps} of=${simulated.data} />
        ${
          simulated.data?.FilteredByACLs &&
          html`
          <p class="note warn">Flows are filtered by ACLs. This change may affect traffic that you cannot see.</p>`
        }
        <${Table} title="Affected traffic" of=${simulated} rows=${simulated.data?.Changes} columns=${CHANGES}
          size=${8} empty="None of the ${counted(simulated.data?.Flows ?? 0, "flow")} in the last 14 days." />`
      }
    <//>`;
}
