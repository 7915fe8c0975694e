// Tokens, policies, roles and auth methods, and why a token may do something.

import { amend, go, here, withQuery } from "../address.js";
import { cli, part, usePolled } from "../api.js";
import { CopyText, Field, Heading, Loaded, Tabs, badge, code, html, link, tags, time } from "../parts.js";
import { Table } from "../table.js";
import { AuthMethod, AuthMethods } from "./auth-methods.js";
import { Drawer } from "../drawer.js";
import { AclEditor, idOf } from "./acl-editor.js";

const RESOURCES = "service node key intention agent session event query operator mesh acl keyring".split(" ");
const opens = (name, row) => link(here({ id: idOf(row) }), name);
const close = () => go(here({ id: "" }));
const rightsOf = ({
  Policies = [],
  Roles = [],
  ServiceIdentities = [],
  NodeIdentities = [],
  TemplatedPolicies = [],
}) => [
  ...Policies.map((one) => one.Name),
  ...Roles.map((one) => `role ${one.Name}`),
  ...ServiceIdentities.map((one) => `service ${one.ServiceName}`),
  ...NodeIdentities.map((one) => `node ${one.NodeName}`),
  ...TemplatedPolicies.map((one) => `${one.TemplateName} ${one.TemplateVariables?.Name ?? ""}`),
];
const [NAME, RIGHTS] = [
  ["Name", "Name", opens],
  ["Permissions", rightsOf, tags],
];
const EXPIRES = ["Expires", "ExpirationTime", time];
const KINDS = new Map([
  ["tokens", ["token", [["Accessor ID", idOf, opens], ["Description"], RIGHTS, EXPIRES]]],
  ["policies", ["policy", [NAME, ["Description"]]]],
  ["roles", ["role", [NAME, ["Description"], RIGHTS]]],
]);

function List({ tab, id, mayWrite }) {
  const [kind, columns] = KINDS.get(tab);
  const all = usePolled(`acl/${tab}`, 5000);
  const one = usePolled(id && id !== "new" && `acl/${kind}/${part(id)}`);
  const explains = (row) => link(here({ tab: "explain", accessor: idOf(row) }), "Explain");
  return html`
    <${Table} title="All ${tab}" of=${all} rows=${all.data} columns=${columns}
      actions=${kind === "token" && explains} />
    ${
      id &&
      html`
      <${Drawer} key=${id} title="${id === "new" ? "New" : "Edit"} ${kind}" close=${close}>
        <${Loaded} of=${id === "new" ? [] : one}>${(stored) => html`
          <${AclEditor} ...${{ kind, id, stored, mayWrite, close }} />`}
        <//>
      <//>`
    }`;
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
      <${CopyText} text=${cli("acl explain", accessor && `-id=${accessor}`, `${resource}:${verb}:${on}`)} />
    </div>
    <${Table} title="Matching rules" of=${told} rows=${told.data?.rules}
      columns=${[
        ["Rule", "rule", code],
        ["Source", "source"],
        ["Applies", (rule) => (rule.decides ? "yes" : "no")],
      ]}
      empty=${told.data ? "No rule matches, so the default policy applies." : "Token not found."} />
    ${
      mayRead &&
      html`
      <${Table} title="Who has this permission" of=${who} rows=${who.data && [...who.data.Tokens, ...who.data.Roles]}
        columns=${[
          ["Token or role", (one) => (one.Name ? `role ${one.Name}` : one.Description)],
          ["ID", idOf, code],
          ["Granted by", "Source"],
        ]} />`
    }`;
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
    <${Heading} title="ACLs">${
      mayWrite &&
      KINDS.has(tab) &&
      html`
      <a class="button primary" href=${here({ id: "new" })}>New ${KINDS.get(tab)[0]}</a>`
    }
    <//>
    <${Tabs} names=${names} chosen=${tab} />
    ${content()}`;
}
