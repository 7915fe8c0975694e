// The links to other datacenters and peers, mesh gateways, replication from the primary, and the local overrides.

import { usePolled } from "../api.js";
import { Heading, Problem, Tile, badge, html, lines, link, number, tags, text, time, toned } from "../parts.js";
import { inSite, isRemote, sites } from "../sites.js";
import { Table } from "../table.js";
import { latency } from "../traffic.js";

const TONES = { active: "good", failing: "bad", conflict: "bad", terminated: "bad", degraded: "bad" };
const REPLICATION_TONES = { running: "good", retrying: "warn" };
const TAGS_MAX = 8;
const some = (names) => tags(names.length > TAGS_MAX ? [...names.slice(0, TAGS_MAX), `${names.length} in all`] : names);
const stateOf = (one) => (one.State === "active" && one.Reason ? "degraded" : one.State);
const STATE = [
  ["State", stateOf, (state) => toned(TONES[state] ?? "warn", state)],
  ["Since", "Since", time],
  ["Reason"],
  ["Round trip", (one) => one.RoundTripMs || null, latency],
];
const LINKS = [
  ["Datacenter", "Name", (name) => (sites.names?.includes(name) ? link(inSite(name, "overview"), name) : text(name))],
  ...STATE,
  ["Its primary", "Primary"],
  ["Feature level", (one) => one.FeatureLevel || null],
  ["Servers", (one) => one.Servers.map((server) => `${server.Name} (${server.Address})`), lines],
];
const SECONDARIES = [
  ["Secondary", "Name"],
  ["Replication", "State", (state) => toned(REPLICATION_TONES[state] ?? "bad", state)],
  ["Lag", "LagSeconds", (seconds) => (seconds === null ? "" : `${number(seconds)} s`)],
  ["Problem at the secondary", "Problem"],
];
const PEERS = [
  ["Peer", "Name"],
  ...STATE,
  ["Its datacenter", "Datacenter"],
  ["Imported", (one) => one.ImportedServices ?? [], some],
  ["Exported", (one) => one.ExportedServices ?? [], some],
];
const GATEWAYS = [
  ["Site", (one) => one.Site || `${sites.local} (this site)`],
  ["Node"],
  ["Gateway", "ID"],
  ["Health", (one) => (one.Healthy ? "passing" : "critical"), badge],
  ["LAN address", "LAN"],
  ["WAN address", "WAN"],
];
const OVERRIDES = [
  ["Kind", (one) => (one.Kind === "token" ? "blocked token" : "local deny")],
  ["Applies to", (one) => one.AccessorID ?? `${one.SourceName} → ${one.DestinationName}`],
  ["Since", "CreateTime", time],
];

function Replication({ diagnosis }) {
  // This route needs ACLs to be enabled, and the diagnosis is not forwarded.
  const remote = usePolled(isRemote() && "acl/replication");
  const data = isRemote() ? !remote.error && remote.data : diagnosis?.Replication;
  if (!data?.SourceDatacenter) return null;
  return html`
    <div class="tiles">
      <${Tile} label="Primary" value=${data.SourceDatacenter} />
      <${Tile} label="Replication" value=${data.State ?? (data.Running ? "running" : "stopped")} />
      <${Tile} label="Lag" value=${data.LagSeconds === null ? "unknown" : `${number(data.LagSeconds)} s`} />
    </div>
    <${Problem} error=${data.Problem && { message: data.Problem }} />`;
}

export default function Links() {
  const links = usePolled("links", 2000);
  const overrides = usePolled(!isRemote() && "operator/overrides");
  const diagnosed = usePolled(!isRemote() && "internal/link-diagnosis");
  const diagnosis = diagnosed.error ? null : diagnosed.data;
  const secondaries = diagnosis?.FollowerReplication ?? [];
  const importProblemOf = ({ Name }) => diagnosis?.Links.find((one) => one.Name === Name)?.ImportProblem ?? "";
  const rows = (links.data ?? []).map((one) => ({ ...one, Reason: one.Reason || importProblemOf(one) }));
  const { peer = [], datacenter = [] } = Object.groupBy(rows, (one) => one.Kind);
  const peerings = usePolled(!isRemote() && peer.length > 0 && "peerings");
  const streamOf = ({ Name }) => peerings.data?.find((one) => one.Name === Name)?.StreamStatus;
  const mesh = usePolled(!isRemote() && "internal/mesh-check").data;
  const gateways = Object.entries(mesh ? { "": mesh, ...mesh.Sites } : {}).flatMap(([Site, one]) =>
    one.Gateways.Instances.map((gateway) => ({ ...gateway, Site })),
  );
  return html`
    <${Heading} title="Links" />
    <${Replication} diagnosis=${diagnosis} />
    ${
      (datacenter.length > 0 || !peer.length) &&
      html`
      <${Table} title="Links" of=${links} rows=${datacenter} columns=${LINKS} empty="This datacenter has no links." />`
    }
    ${secondaries.length > 0 && html`<${Table} title="Secondaries" rows=${secondaries} columns=${SECONDARIES} />`}
    ${
      peer.length > 0 &&
      html`
      <${Table} title="Peerings" rows=${peer.map((one) => ({ ...one, ...streamOf(one) }))} columns=${PEERS} />`
    }
    ${gateways.length > 0 && html`<${Table} title="Mesh gateways" rows=${gateways} columns=${GATEWAYS} />`}
    ${
      overrides.data?.length > 0 &&
      html`
      <${Table} title="Local overrides" of=${overrides} rows=${overrides.data} columns=${OVERRIDES} />`
    }`;
}
