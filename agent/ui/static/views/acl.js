// Tokens, policies, roles and auth methods, and why a token may do something.

import { useState } from "../vendor/hooks.js";
import { amend, go, here, withQuery } from "../address.js";
import { call, cli, part, piped, usePolled } from "../api.js";
import {
  Action, CopyAsCli, Drawer, Field, Heading, Loaded, Overtaken, Switch, Tabs, badge, code, html, link, tags, time,
  versionsLink,
} from "../parts.js";
import { CodeField } from "../editor.js";
import { Table } from "../table.js";
import { AuthMethod, AuthMethods } from "./auth-methods.js";

const RESOURCES = "service node key intention agent session event query operator mesh acl keyring".split(" ");
const idOf = (row) => row.AccessorID ?? row.ID;
const opens = (name, row) => link(here({ id: idOf(row) }), name);
const close = () => go(here({ id: "" }));
const rightsOf = ({
  Policies = [], Roles = [], ServiceIdentities = [], NodeIdentities = [], TemplatedPolicies = [],
}) => [
  ...Policies.map((one) => one.Name),
  ...Roles.map((one) => `role ${one.Name}`),
  ...ServiceIdentities.map((one) => `service ${one.ServiceName}`),
  ...NodeIdentities.map((one) => `node ${one.NodeName}`),
  ...TemplatedPolicies.map((one) => `${one.TemplateName} ${one.TemplateVariables?.Name ?? ""}`),
];
const [NAME, RIGHTS] = [["Name", "Name", opens], ["Permissions", rightsOf, tags]];
const EXPIRES = ["Expires", "ExpirationTime", time];
const KINDS = new Map([
  ["tokens", ["token", [["Accessor ID", idOf, opens], ["Description"], RIGHTS, EXPIRES]]],
  ["policies", ["policy", [NAME, ["Description"]]]],
  ["roles", ["role", [NAME, ["Description"], RIGHTS]]],
]);

function Links({ title, chosen = [], set }) {
  const all = usePolled(`acl/${title.toLowerCase()}`, Infinity).data ?? [];
  return all.length > 0 && html`
    <fieldset><legend>${title}</legend>${all.map(({ ID, Name }) => html`
      <${Switch} label=${Name} on=${chosen.some((one) => one.ID === ID)}
        set=${(on) => set(on ? [...chosen, { ID }] : chosen.filter((one) => one.ID !== ID))} />`)}
    </fieldset>`;
}

/** The command that does what Save does. With -no-merge it has to name every field, also those not shown here. */
function commandOf(kind, row) {
  const flags = (name, all, spelled) => (all ?? []).map((one) => `-${name}=${spelled(one)}`);
  const joined = (...words) => words.filter(Boolean).join(":");
  const variableOf = (template) => template.TemplateVariables?.Name;
  const command = cli(
    `acl ${kind} ${idOf(row) ? "update" : "create"}`,
    ...(idOf(row) ? [`-id=${idOf(row)}`, "-no-merge"] : []),
    row.Name && `-name=${row.Name}`,
    `-description=${row.Description ?? ""}`,
    row.ExpirationTTL && `-expires-ttl=${row.ExpirationTTL}`,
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

function Editor({ kind, stored, mayWrite }) {
  const [draft, setDraft] = useState();
  const [secret, setSecret] = useState();
  const { services, SecretID, ...row } = draft ?? stored;
  const set = (field) => (value) => setDraft((was) => ({ ...(was ?? stored), [field]: value }));
  const field = (name, more) => html`<${Field} label=${name} value=${row[name]} set=${set(name)} ...${more} />`;
  const identities = row.ServiceIdentities ?? [];
  if (services !== undefined) {
    // A name keeps its datacenters, which are not shown. It may have several identities.
    const byName = Map.groupBy(identities, (one) => one.ServiceName);
    const names = [...new Set(services.split(/[\s,]+/).filter(Boolean))];
    row.ServiceIdentities = names.flatMap((ServiceName) => byName.get(ServiceName) ?? { ServiceName });
  }
  row.ExpirationTTL ||= undefined;
  const id = idOf(row);
  const path = id ? `acl/${kind}/${part(id)}?cas=${row.ModifyIndex}` : `acl/${kind}`;
  if (secret) return html`<p class="note warn">Copy the secret now. It is never shown again.</p><pre>${secret}</pre>`;
  return html`
    ${kind !== "token" && field("Name")}
    ${field("Description")}
    ${kind === "policy" ? html`<${CodeField} label="Rules" rows="18" value=${row.Rules} set=${set("Rules")} />` : html`
      <${Links} title="Policies" chosen=${row.Policies} set=${set("Policies")} />
      ${kind === "token" && html`<${Links} title="Roles" chosen=${row.Roles} set=${set("Roles")} />`}
      <${Field} label="Service identities" placeholder="web, api" set=${set("services")}
        value=${services ?? identities.map((one) => one.ServiceName).join(", ")} />`}
    ${kind === "token" && !id && field("ExpirationTTL", { label: "Expires after", placeholder: "for example 8h" })}
    ${row.ModifyIndex !== stored.ModifyIndex && html`<${Overtaken} reload=${() => setDraft()} />`}
    ${mayWrite && html`
      <${Action} label="Save ${kind}" run=${() => call("PUT", path, row)} command=${commandOf(kind, row)}
        done=${(made) => (kind === "token" && !id ? setSecret(made.SecretID) : close())} />`}
    ${mayWrite && id && html`
      <${Action} label="Delete" sure="Delete this ${kind}? Its permissions are revoked immediately." done=${close}
        run=${() => call("DELETE", path)} command=${cli(`acl ${kind} delete`, `-id=${id}`)} />`}
    ${kind === "policy" && id && versionsLink({ policy: id })}`;
}

function List({ tab, id, mayWrite }) {
  const [kind, columns] = KINDS.get(tab);
  const all = usePolled(`acl/${tab}`, 5000);
  const one = usePolled(id && id !== "new" && `acl/${kind}/${part(id)}`);
  const explains = (row) => link(here({ tab: "explain", accessor: idOf(row) }), "Explain");
  return html`
    <${Table} title="All ${tab}" of=${all} rows=${all.data} columns=${columns}
      actions=${kind === "token" && explains} />
    ${id && html`
      <${Drawer} key=${id} title="${id === "new" ? "New" : "Edit"} ${kind}" close=${close}>
        <${Loaded} of=${id === "new" ? [] : one}>${(stored) => (stored === null
          ? html`<p class="note" role="status">This ${kind} does not exist.</p>`
          : html`<${Editor} kind=${kind} stored=${stored ?? {}} mayWrite=${mayWrite} />`)}
        <//>
      <//>`}`;
}

function Explain({ query: { accessor, resource = "service", verb = "read", on = "" }, mayRead }) {
  const question = { resource, verb, name: on };
  const told = usePolled(withQuery("acl/explain", { accessor, ...question }), Infinity);
  const who = usePolled(mayRead && withQuery("acl/who-can", question), Infinity);
  return html`
    <div class="fields">
      <${Field} label="Accessor ID" placeholder="your token" value=${accessor}
        set=${(accessor) => amend({ accessor })} />
      <${Field} label="Access" options=${["read", "write", "list"]} value=${verb} set=${(verb) => amend({ verb })} />
      <${Field} label="Resource" options=${RESOURCES} value=${resource} set=${(resource) => amend({ resource })} />
      <${Field} label="Name" value=${on} set=${(on) => amend({ on })} />
    </div>
    <div class="row">
      <span role="status">${told.data && html`Result: ${badge(told.data.allowed ? "allowed" : "denied")}`}</span>
      <${CopyAsCli} command=${cli("acl explain", accessor && `-id=${accessor}`, `${resource}:${verb}:${on}`)} />
    </div>
    <${Table} title="Matching rules" of=${told} rows=${told.data?.rules}
      columns=${[["Rule", "rule", code], ["Source", "source"], ["Applies", (rule) => (rule.decides ? "yes" : "no")]]}
      empty=${told.data ? "No rule matches, so the default policy applies." : "Token not found."} />
    ${mayRead && html`
      <${Table} title="Who has this permission" of=${who} rows=${who.data && [...who.data.Tokens, ...who.data.Roles]}
        columns=${[
        ["Token or role", (one) => (one.Name ? `role ${one.Name}` : one.Description)], ["ID", idOf, code],
        ["Granted by", "Source"],
      ]} />`}`;
}

export default function Acl({ query, me }) {
  if (me.isUnknown) return html`<${Loaded} of=${{}} />`;
  const [mayRead, mayWrite] = [me.may("read", "acl"), me.may("write", "acl")];
  const names = [...KINDS.keys(), "auth-methods", "explain"];
  const tab = names.includes(query.tab) ? query.tab : mayRead ? "tokens" : "explain";
  function content() {
    if (tab === "explain") return html`<${Explain} query=${query} mayRead=${mayRead} />`;
    if (!mayRead) return html`<p class="note warn">You need acl:read to see ${tab.replace("-", " ")}.</p>`;
    if (KINDS.has(tab)) return html`<${List} key=${tab} tab=${tab} id=${query.id} mayWrite=${mayWrite} />`;
    return query.id ? html`<${AuthMethod} name=${query.id} />` : html`<${AuthMethods} />`;
  }
  if (!me.hasAcls) {
    return html`
      <${Heading} title="ACLs" />
      <p class="note">ACLs are disabled (<code>acl.enabled</code>). Anyone who can reach an agent has full access.</p>`;
  }
  return html`
    <${Heading} title="ACLs">${mayWrite && KINDS.has(tab) && html`
      <a class="button primary" href=${here({ id: "new" })}>New ${KINDS.get(tab)[0]}</a>`}
    <//>
    <${Tabs} names=${names} chosen=${tab} />
    ${content()}`;
}
