// The editor of a token, a policy or a role.

import { withQuery } from "../address.js";
import { Action } from "../action.js";
import { call, cli, part, piped, usePolled } from "../api.js";
import { useDraft } from "../drafts.js";
import { CodeField } from "../editor.js";
import { Form } from "../form.js";
import { showSecret } from "../notices.js";
import { Facts, Field, Problem, Switch, code, html, lines, time, versionsLink } from "../parts.js";
import { me } from "../session.js";

const EFFECTS = {
  token: "Every program that uses it is refused at once. Its secret cannot be restored.",
  policy: "The tokens and roles that have it lose its permissions at once.",
  role: "The tokens that have it lose its permissions at once.",
};

export const idOf = (row) => row.AccessorID ?? row.ID;
const titleOf = (kind, { Name, Description, AccessorID }) =>
  kind === "token"
    ? `the token ${Description ? `"${Description}" (${AccessorID})` : AccessorID}`
    : `the ${kind} ${Name}`;
const namesIn = (list) => [...new Set(list.split(/[\s,]+/).filter(Boolean))];
const casFlags = (index) => ["-cas", `-modify-index=${index}`];

const nameProblem = (name = "") => !/^[\w-]*$/.test(name) && 'A name may have only letters, digits, "-" and "_".';

function lifetimeProblem(lifetime = "") {
  const isDuration = /^(\d+(\.\d+)?[smh])*$/.test(lifetime);
  return !isDuration && "Enter hours, minutes or seconds, such as 8h or 1h30m. A day is 24h.";
}

function Links({ title, chosen, set }) {
  const { data: all, error } = usePolled(`acl/${title.toLowerCase()}`, Infinity);
  return html`
    <${Problem} error=${error} />
    ${
      all?.length > 0 &&
      html`
      <fieldset><legend>${title}</legend>${all.map(
        ({ ID, Name }) => html`
        <${Switch} label=${Name} on=${chosen.includes(ID)}
          set=${(on) => set(on ? [...chosen, ID] : chosen.filter((one) => one !== ID))} />`,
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
  ...omitted(row, "SecretID"),
  Policies: row.Policies?.map(idOf) ?? [],
  Roles: row.Roles?.map(idOf) ?? [],
  services: row.ServiceIdentities?.map((one) => one.ServiceName).join(", ") ?? "",
});

/** The body of the request. An object that was deleted meanwhile is created anew, with another ID. */
function rowOf(kind, { services, Policies, Roles, ...fields }, version) {
  const row = version
    ? fields
    : omitted(
        fields,
        "ID",
        "AccessorID",
        "Hash",
        "CreateTime",
        "CreateIndex",
        "ModifyIndex",
        "ExpirationTime",
        "AuthMethod",
      );
  row.ExpirationTTL ||= undefined;
  if (kind === "policy") return row;
  // A name keeps its datacenters, which are not shown. It may have several identities.
  const byName = Map.groupBy(row.ServiceIdentities ?? [], (one) => one.ServiceName);
  row.ServiceIdentities = namesIn(services).flatMap((ServiceName) => byName.get(ServiceName) ?? { ServiceName });
  row.Policies = Policies.map((ID) => ({ ID }));
  return kind === "token" ? { ...row, Roles: Roles.map((ID) => ({ ID })) } : row;
}

async function dependentsOf(kind, row) {
  if (kind === "token") return [row.AccessorID === me.self?.AccessorID && "You are logged in with this token."];
  const [tokens, roles, rules] = await Promise.all([
    call("GET", withQuery("acl/tokens", { [kind]: row.ID })),
    kind === "policy" ? call("GET", withQuery("acl/roles", { policy: row.ID })) : [],
    call("GET", "acl/binding-rules"),
  ]);
  const users = [
    ...roles.map((role) => titleOf("role", role)),
    ...rules
      .filter((rule) => rule.BindType === kind && rule.BindName === row.Name)
      .map((rule) => `a binding rule of ${rule.AuthMethod}`),
    ...tokens.map((token) => titleOf("token", token)),
  ];
  return users.map((user) => `It is used by ${user}.`);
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
  const linked = (title) => html`<${Links} title=${title} chosen=${value[title]} set=${bound(title).set} />`;
  const path = (index) => `acl/${kind}/${part(id)}?cas=${index}`;
  async function run() {
    const made = await call("PUT", version ? path(version) : `acl/${kind}`, row);
    if (kind === "token" && !version)
      showSecret(`Copy the secret of ${titleOf(kind, made)} now. The web UI does not show it again.`, made.SecretID);
  }
  const deletion =
    mayWrite &&
    stored &&
    html`
    <${Action} label="Delete" object=${titleOf(kind, stored)} effect=${EFFECTS[kind]} findDependents=${() => dependentsOf(kind, stored)}
      run=${() => call("DELETE", path(stored.ModifyIndex)).then(draft.discard)} done=${close}
      command=${cli(`acl ${kind} delete`, `-id=${id}`, ...casFlags(stored.ModifyIndex))} />`;
  const current =
    stored?.Rules !== undefined && html`<${Field} label="Current rules" rows="6" readonly value=${stored.Rules} />`;
  const save = { label: `Save ${kind}`, run, command: commandOf(kind, row, version), done: close };
  return html`
    ${stored && html`<${Unedited} row=${stored} />`}
    <${Form} draft=${draft} save=${mayWrite && save} current=${current} actions=${deletion}>
      ${kind !== "token" && html`<${Field} label="Name" required problem=${nameProblem(value.Name)} ...${bound("Name")} />`}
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
        <${Field} label="Expires after" placeholder="for example 8h" problem=${lifetimeProblem(value.ExpirationTTL)}
          ...${bound("ExpirationTTL")} />`
      }
    <//>
    ${kind === "policy" && stored && versionsLink({ policy: id })}`;
}
