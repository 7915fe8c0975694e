// The timeline of the cluster, or the versions of one object.

import { amend } from "../address.js";
import { Field, Heading, html } from "../parts.js";
import { MONTH, TimeRange, sinceOr } from "../range.js";
import { Changes } from "./timeline.js";
import { Versions, objectIn } from "./versions.js";

const KINDS = [
  ["", "any"],
  "config",
  "health",
  "instance",
  "node",
  "intention",
  "key",
  "policy",
  "role",
  "token",
  "auth-method",
  "binding-rule",
  "inline-certificate",
  "snapshot",
];

export default function History({ query }) {
  const object = objectIn(query);
  if (object) return html`<${Versions} key=${object.path} object=${object} query=${query} />`;
  const since = sinceOr("24h");
  return html`
    <${Heading} title="History">
      <${Field} label="Kind" value=${query.kind} options=${KINDS} set=${(kind) => amend({ kind })} />
      <${TimeRange} since=${since} longer=${MONTH} />
    <//>
    <${Changes} since=${since} kind=${query.kind} />`;
}
