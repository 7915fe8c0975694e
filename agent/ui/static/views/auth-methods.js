// Auth methods, and one with its configuration and binding rules. The servers never return a client secret.

import { to, withQuery } from "../address.js";
import { part, usePolled } from "../api.js";
import { Card, Facts, Loaded, code, html, lines, link, pairs, text } from "../parts.js";
import { Table } from "../table.js";

const METHODS = [
  ["Name", "Name", (id) => link(to("acl", { tab: "auth-methods", id }), id)],
  ["Type"],
  ["Display name", "DisplayName"],
  ["Description"],
];
const RULES = [
  ["Selector", "Selector", (selector) => (selector ? code(selector) : "every login")],
  ["Bind type", "BindType"],
  ["Bind name", (rule) => [rule.BindName, ...pairs(rule.BindVars)], lines],
  ["Description"],
  ["ID", "ID", code],
];
const SETTINGS = [
  ["Setting", 0],
  ["Value", ([, value]) => valuesOf(value), (values) => values.map(code)],
];

/** A setting as lines of text, without the credentials that a URL may contain. Numbers are nanoseconds. */
function valuesOf(value) {
  if (Array.isArray(value)) return value.flatMap(valuesOf);
  if (typeof value === "number") return [`${value / 1e9}s`];
  if (typeof value === "object") return Object.entries(value ?? {}).map((pair) => pair.join(" → "));
  return [String(value).replace(/^(\w+:\/\/)[^/]*@/, "$1<hidden>@")];
}

export function AuthMethods() {
  const all = usePolled("acl/auth-methods");
  return html`
    <${Table} title="All auth methods" of=${all} rows=${all.data} columns=${METHODS}
      empty=${html`No auth methods found. Create one with <code>rostra acl auth-method create</code>.`} />`;
}

export function AuthMethod({ name }) {
  const found = usePolled(`acl/auth-method/${part(name)}`);
  const rules = usePolled(found.data && withQuery("acl/binding-rules", { authmethod: found.data.Name }));
  const shown = (method) => html`
    <${Card} title=${method.Name}><${Facts} of=${{
      Type: method.Type,
      "Display name": text(method.DisplayName),
      Description: text(method.Description),
      "Maximum token TTL": text(method.MaxTokenTTL ?? (method.Type === "oidc" ? "12h (default)" : undefined)),
      "Token locality": method.TokenLocality ?? "local",
      "Token name format": method.TokenNameFormat && code(method.TokenNameFormat),
    }} /><//>
    <${Table} title="Binding rules" of=${rules} rows=${rules.data} columns=${RULES}
      empty="This auth method has no binding rules, so every login is refused." />
    <${Table} title="Configuration" rows=${Object.entries(method.Config)} columns=${SETTINGS} />`;
  const missing = html`<p class="note" role="status">The auth method ${text(name)} does not exist.</p>`;
  return html`<${Loaded} of=${found}>${(method) => (method ? shown(method) : missing)}<//>`;
}
