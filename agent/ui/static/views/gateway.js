// One gateway: its listeners, routes, backends, certificates and conditions.

import { to } from "../address.js";
import { part, usePolled } from "../api.js";
import {
  Loaded,
  code,
  counted,
  html,
  lines,
  link,
  nodeLink,
  number,
  serviceLink,
  sum,
  tags,
  text,
  time,
  toned,
} from "../parts.js";
import { isRemote } from "../sites.js";
import { Table } from "../table.js";
import { seesAll } from "../session.js";

const [DAY_MS, EXPIRY_WARNING_DAYS] = [86_400_000, 14];

export const entryLink = (entry) => (entry ? link(to("config", { entry }), entry) : text(""));

const comparison = ({ Name, Match, Value, Invert }) => [Name, Invert && "not", Match, Value].filter(Boolean).join(" ");

function matched({ Method, Path, Headers = [], Query = [] }) {
  const tests = [
    ["header", Headers],
    ["query", Query],
  ].flatMap(([place, all]) => all.map((one) => `${place} ${comparison(one)}`));
  return [Method, Path && `path ${comparison(Path)}`, ...tests].filter(Boolean).join(", ") || "all requests";
}

const matches = ({ isTcp, Matches }) => (isTcp ? ["all connections"] : (Matches.length ? Matches : [{}]).map(matched));
const entryLinks = (all) => (all.length ? all.map((one) => html`<div>${entryLink(one)}</div>`) : text());

function backends(_, { Backends }) {
  const share = (weight) => Backends.length > 1 && ` ${number((100 * weight) / (sum(Backends, "Weight") || 1))}%`;
  return Backends.map(({ Name, Weight }) => html`<div>${serviceLink(Name)}${share(Weight)}</div>`);
}

function validity({ ExpiresMs, Subject, Error: problem }) {
  if (problem) return ["bad", "check failed"];
  const days = Math.floor((ExpiresMs - Date.now()) / DAY_MS);
  if (days < 0) return ["bad", "expired"];
  // A certificate of the mesh CA is valid for only a few days.
  if (/\.svc\.[\w.-]+\.consul$/.test(Subject)) return ["good", "renews automatically"];
  return [days < EXPIRY_WARNING_DAYS ? "warn" : "good", days ? `${counted(days, "day")} left` : "less than a day left"];
}

const LISTENERS = [
  ["Listener", "Name"],
  ["Port", "Port", String],
  ["Protocol"],
  ["Hostname", (one) => one.Hostname || "any"],
  ["TLS", (one) => (one.TLS ? "enabled" : "disabled")],
  ["Certificates", "Certificates", entryLinks],
];
const ROUTES = [
  ["Listener"],
  ["Route", "Route", entryLink],
  ["Hostnames", "Hostnames", tags],
  ["Match", matches, lines],
  ["Backends", (rule) => rule.Backends.map((one) => one.Name), backends],
];
const CERTIFICATES = [
  ["Node", "Node", nodeLink],
  ["Port", "Port", String],
  ["Hostname"],
  ["Status", (one) => validity(one)[1], (_, one) => toned(...validity(one))],
  ["Expires", (one) => one.ExpiresMs && new Date(one.ExpiresMs).toISOString(), time],
  ["Subject or error", (one) => one.Error ?? one.Subject],
];
const LINKED = [
  ["Service", "Name", serviceLink],
  ["SNI"],
  ["CA file", "CAFile", code],
  ["Certificate", "CertFile", code],
];
const CONDITIONS = [
  ["Entry", "Entry", entryLink],
  ["Type"],
  ["Status", "Status", (status) => toned(status === "True" ? "good" : "bad", status)],
  ["Reason"],
  ["Message"],
];

export const Conditions = ({ rows }) => html`
  <${Table} title="Conditions" rows=${rows.toSorted((a, b) => a.Status.localeCompare(b.Status))}
    columns=${CONDITIONS.slice(rows[0]?.Entry ? 0 : 1)} />`;

function Certificates({ name }) {
  const found = usePolled(!isRemote() && `internal/page/gateway-certificates/${part(name)}`, 30_000);
  if (isRemote()) return html`<p class="note">The certificates in use are not checked for another datacenter.</p>`;
  return html`
    <${Table} title="Certificates in use" of=${found} rows=${found.data?.Certificates} columns=${CERTIFICATES}
      empty="Not checked: no instance of this gateway was found on a node with an agent." />
    ${found.data?.Truncated && html`<p class="note warn">Only the first 16 listeners and hostnames were checked.</p>`}`;
}

export function Gateway({ name }) {
  const found = usePolled(`internal/page/gateway/${part(name)}`);
  function shown({ Kind, Listeners, Services, Conditions: conditions }) {
    const rules = Listeners.flatMap(({ Name, Port, Protocol, Rules }) =>
      Rules.map((rule) => ({ ...rule, Listener: Name || String(Port), isTcp: Protocol === "tcp" })),
    );
    const mayHideRoutes = Kind === "api-gateway" && !seesAll("mesh");
    return html`
      ${
        mayHideRoutes &&
        html`
        <p class="note warn" role="status">
          <b>Results are filtered by ACLs.</b> You need mesh:read to see the routes.
        </p>`
      }
      <p class="faint">Configured by ${entryLink(`${Kind}/${name}`)}</p>
      ${
        Kind === "terminating-gateway"
          ? html`
        <${Table} title="Linked services" rows=${Services} columns=${LINKED} />`
          : html`
        <${Table} title="Listeners" rows=${Listeners} columns=${LISTENERS} />
        <${Table} title="Routes" rows=${rules} columns=${ROUTES}
          empty=${mayHideRoutes ? "No routes are visible to you." : "No routes found."} />`
      }
      ${Listeners.some((one) => one.TLS) && html`<${Certificates} name=${name} />`}
      ${conditions.length > 0 && html`<${Conditions} rows=${conditions} />`}`;
  }
  const missing = html`<p class="note warn">This gateway has no configuration entry, so it has no listeners.</p>`;
  return html`<${Loaded} of=${found}>${(gateway) => (gateway ? shown(gateway) : missing)}<//>`;
}
