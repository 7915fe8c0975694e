// The editor of a token, a policy or a role.

import { Action } from "../action.js";
import { call, cli, part, piped, usePolled } from "../api.js";
import { useDraft } from "../drafts.js";
import { CodeField } from "../editor.js";
import { Form } from "../form.js";
import { showSecret } from "../notices.js";
import { Facts, Field, Problem, Switch, code, html, lines, time, versionsLink } from "../parts.js";
import { me } from "../session.js";
import { titleOf, usersOf } from "./acl-users.js";

const ANONYMOUS_TOKEN = "00000000-0000-0000-0000-000000000002";
const EFFECTS = {
  token: "Every program that uses it is refused at once. Its secret cannot be restored.",
  policy: "The tokens and roles that have it lose its rules at once, also its denies.",
  role: "The tokens that have it lose its permissions at once.",
};

export const idOf = (row) => row.AccessorID ?? row.ID;
const namesIn = (list) => [...new Set(list.split(/[\s,]+/).filter(Boolean))];
const casFlags = (index) => ["-cas", `-modify-index=${index}`];

const nameProblem = (name = "") => !/^[\w-]*$/.test(name) && 'A name may have only letters, digits, "-" and "_".';

function lifetimeProblem(lifetime = "") {
  const isDuration = /^(\d+(\.\d+)?[smh])*$/.test(lifetime);
  if (isDuration && lifetime && !/[1-9]/.test(lifetime))
    return "Enter at least 1m, or nothing for a token that never expires.";
  return !isDuration && "Enter hours, minutes or seconds, such as 8h or 1h30m. A day is 24h.";
}

/** Each link is a field of its own, so that a draft keeps only the boxes that the user has toggled. */
const linkField = (title, id) => `${title}:${id}`;
const linksIn = (value, title) =>
  Object.keys(value)
    .filter((field) => value[field] && field.startsWith(`${title}:`))
    .map((field) => ({ ID: field.slice(title.length + 1) }));

function Links({ title, draft }) {
  const { data, error } = usePolled(`acl/${title.toLowerCase()}`, Infinity);
  const deleted = linksIn(draft.value, title).filter(({ ID }) => !data?.some((one) => one.ID === ID));
  const all = data && [...data, ...deleted.map(({ ID }) => ({ ID, Name: `${ID} (deleted)` }))];
  return html`
    <${Problem} error=${error} />
    ${
      all?.length > 0 &&
      html`
      <fieldset><legend>${title}</legend>${all.map(
        ({ ID, Name }) => html`
        <${Switch} label=${Name} on=${draft.value[linkField(title, ID)]}
          set=${(on) => draft.set({ [linkField(title, ID)]: on })} />`,
      )}
      </fieldset>`
    }`;
}

/** The command that does what Save does. With -no-merge it has to name every field, also those not shown here. */
function commandOf(kind, row, version) {
  const flags = (name, all, spelled) => (all ?? []).map((one) => `-${name}=${spelled(one)}`);
  const joined = (...words) => words.filter(Boolean).join(":");
  const variableOf = (template) => template.TemplateVariables?.Name;
  const command = cli(
    `acl ${kind} ${version ? "update" : "create"}`,
    ...(version ? [`-id=${idOf(row)}`, "-no-merge", ...casFlags(version)] : []),
    row.Name && `-name=${row.Name}`,
    `-description=${row.Description ?? ""}`,
    row.ExpirationTTL && `-expires-ttl=${row.ExpirationTTL}`,
    !version &&
      row.ExpirationTime &&
      `-expires-ttl=${Math.floor((Date.parse(row.ExpirationTime) - Date.now()) / 60_000)}m`,
    !version && row.Local && "-local",
    ...flags("valid-datacenter", row.Datacenters, String),
    ...flags("policy-id", row.Policies, idOf),
    ...flags("role-id", row.Roles, idOf),
    ...flags("service-identity", row.ServiceIdentities, (one) => joined(one.ServiceName, one.Datacenters?.join())),
    ...flags("node-identity", row.NodeIdentities, (one) => `${one.NodeName}:${one.Datacenter ?? ""}`),
    ...flags("templated-policy", row.TemplatedPolicies, (one) => joined(one.TemplateName, one.Datacenters?.join())),
    ...flags("var", row.TemplatedPolicies?.filter(variableOf), (one) => `name:${variableOf(one)}`),
  );
  return kind === "policy" ? piped(row.Rules ?? "", `${command} -rules=-`) : command;
}

const omitted = (object, ...fields) =>
  Object.fromEntries(Object.entries(object).filter(([key]) => !fields.includes(key)));

/** The form's fields. A draft is stored in the browser, so they never have the secret. */
const fieldsOf = (row) => ({
  Description: "",
  ...omitted(row, "SecretID", "Policies", "Roles"),
  ...Object.fromEntries(
    ["Policies", "Roles"].flatMap((title) => (row[title] ?? []).map(({ ID }) => [linkField(title, ID), true])),
  ),
  services: row.ServiceIdentities?.map((one) => one.ServiceName).join(", ") ?? "",
});

/** The body of the request. An object that was deleted meanwhile is created again, with another ID. */
function rowOf(kind, value, version) {
  const ofForm = Object.keys(value).filter((field) => field === "services" || field.includes(":"));
  const ofStored = version ? [] : "ID AccessorID Hash CreateTime CreateIndex ModifyIndex AuthMethod".split(" ");
  const row = omitted(value, ...ofForm, ...ofStored);
  row.ExpirationTTL ||= undefined;
  if (row.ExpirationTTL) delete row.ExpirationTime;
  if (kind === "policy") return row;
  // A name keeps its datacenters, which are not shown. It may have several identities.
  const byName = Map.groupBy(row.ServiceIdentities ?? [], (one) => one.ServiceName);
  row.ServiceIdentities = namesIn(value.services).flatMap((ServiceName) => byName.get(ServiceName) ?? { ServiceName });
  row.Policies = linksIn(value, "Policies");
  return kind === "token" ? { ...row, Roles: linksIn(value, "Roles") } : row;
}

function Unedited({ row }) {
  const templates = row.TemplatedPolicies?.map((one) => `${one.TemplateName} ${one.TemplateVariables?.Name ?? ""}`);
  return html`<${Facts} of=${{
    "Accessor ID": row.AccessorID && code(row.AccessorID),
    Expires: row.AccessorID && (row.ExpirationTime ? time(row.ExpirationTime) : "never"),
    "Node identities":
      row.NodeIdentities && lines(row.NodeIdentities.map((one) => `${one.NodeName} in ${one.Datacenter}`)),
    "Templated policies": templates && lines(templates),
    "Valid only in": row.Datacenters?.join(", "),
  }} />`;
}

/** `id` is "new" for a new object. `stored` is null if the object does not exist. */
export function AclEditor({ kind, id, stored, mayWrite, close }) {
  const draft = useDraft({
    id: `${kind} ${id}`,
    title: stored ? titleOf(kind, stored) : `a new ${kind}`,
    stored: fieldsOf(stored ?? {}),
    version: stored?.ModifyIndex ?? 0,
  });
  if (id !== "new" && !stored && !draft.isChanged)
    return html`<p class="note" role="status">This ${kind} does not exist.</p>`;
  const { value, version } = draft;
  const row = rowOf(kind, value, version);
  const bound = (name) => ({ value: value[name], set: (typed) => draft.set({ [name]: typed }) });
  const linked = (title) => html`<${Links} title=${title} draft=${draft} />`;
  const path = (index) => `acl/${kind}/${part(id)}?cas=${index}`;
  async function run() {
    const made = await call("PUT", version ? path(version) : `acl/${kind}`, row);
    if (kind === "token" && !version)
      showSecret(`Copy the secret of ${titleOf(kind, made)} now. The web UI does not show it again.`, made.SecretID);
  }
  const isOwn = kind === "token" && id === me.self?.AccessorID;
  const findDependents = async () =>
    kind === "token" ? [isOwn && "You are logged in with this token."] : usersOf(kind, stored);
  const deletion =
    mayWrite &&
    stored &&
    id !== ANONYMOUS_TOKEN &&
    html`
    <${Action} label="Delete" object=${titleOf(kind, stored)} effect=${EFFECTS[kind]} 
      findDependents=${findDependents}
      run=${() => call("DELETE", path(stored.ModifyIndex)).then(draft.discard)} done=${close}
      command=${cli(`acl ${kind} delete`, `-id=${id}`, ...casFlags(stored.ModifyIndex))} />`;
  const identities = stored && fieldsOf(stored).services;
  const current =
    stored &&
    (kind === "policy"
      ? html`<${Field} label="Current rules" rows="6" readonly value=${stored.Rules} />`
      : html`<${Field} label="Current service identities" readonly value=${identities} />`);
  const effect = isOwn && "You are logged in with this token, so you lose any permission that you remove from it.";
  const save = { label: `Save ${kind}`, run, effect, command: commandOf(kind, row, version), done: close };
  return html`
    ${stored && html`<${Unedited} row=${stored} />`}
    <${Form} draft=${draft} save=${mayWrite && save} current=${current} actions=${deletion}>
      ${
        kind !== "token" &&
        html`
        <${Field} label="Name" required ...${bound("Name")}
          problem=${value.Name !== stored?.Name && nameProblem(value.Name)} />`
      }
      <${Field} label="Description" ...${bound("Description")} />
      ${
        kind === "policy"
          ? html`<${CodeField} label="Rules" rows="18" ...${bound("Rules")} />`
          : html`
        ${linked("Policies")}
        ${kind === "token" && linked("Roles")}
        <${Field} label="Service identities" placeholder="web, api" ...${bound("services")}
          problem=${namesIn(value.services).map(nameProblem).find(Boolean)} />`
      }
      ${
        kind === "token" &&
        !version &&
        html`
        <${Field} label="Expires after"
          placeholder=${value.ExpirationTime ? `at ${value.ExpirationTime}` : "for example 8h"}
          problem=${lifetimeProblem(value.ExpirationTTL)}
          ...${bound("ExpirationTTL")} />`
      }
    <//>
    ${kind === "policy" && stored && versionsLink({ policy: id })}`;
}
