// The links to other datacenters, replication from the primary, and the local overrides.

import { usePolled } from "../api.js";
import { Heading, Problem, Tile, html, lines, link, number, text, time, toned } from "../parts.js";
import { inSite, isRemote, sites } from "../sites.js";
import { Table } from "../table.js";
import { latency } from "../traffic.js";

const TONES = { active: "good", failing: "bad", conflict: "bad", terminated: "bad" };
const LINKS = [
  ["Datacenter", "Name", (name) => (sites.names?.includes(name) ? link(inSite(name, "overview"), name) : text(name))],
  ["State", "State", (state) => toned(TONES[state] ?? "warn", state)],
  ["Since", "Since", time],
  ["Reason"],
  ["Round trip", (one) => one.RoundTripMs || null, latency],
  ["Its primary", "Primary"],
  ["Feature level", (one) => one.FeatureLevel || null],
  ["Servers", (one) => one.Servers.map((server) => `${server.Name} (${server.Address})`), lines],
];
const OVERRIDES = [
  ["Kind", (one) => (one.Kind === "token" ? "blocked token" : "local deny")],
  ["Applies to", (one) => one.AccessorID ?? `${one.SourceName} → ${one.DestinationName}`],
  ["Since", "CreateTime", time],
];

function Replication() {
  // The first route needs ACLs to be enabled, and the second one is not forwarded.
  const found = usePolled(isRemote() ? "acl/replication" : "internal/link-diagnosis");
  const data = isRemote() ? found.data : found.data?.Replication;
  if (found.error || !data?.SourceDatacenter) return null;
  return html`
    <div class="tiles">
      <${Tile} label="Primary" value=${data.SourceDatacenter} />
      <${Tile} label="Replication" value=${data.Running ? "running" : "stopped"} />
      <${Tile} label="Lag" value="${number(data.LagSeconds ?? 0)} s" />
    </div>
    <${Problem} error=${data.Problem && { message: data.Problem }} />`;
}

export default function Links() {
  const links = usePolled("links", 2000);
  const overrides = usePolled(!isRemote() && "operator/overrides");
  return html`
    <${Heading} title="Links" />
    <${Replication} />
    <${Table} title="Links" of=${links} rows=${links.data} columns=${LINKS} empty="This datacenter has no links." />
    ${overrides.data?.length > 0 && html`
      <${Table} title="Local overrides" of=${overrides} rows=${overrides.data} columns=${OVERRIDES} />`}`;
}
