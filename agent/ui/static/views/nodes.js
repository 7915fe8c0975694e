// All nodes, and one with its checks, services, certificates, distances and lock sessions.

import { h } from "../vendor/preact.js";
import { to } from "../address.js";
import { part, useLive, usePolled } from "../api.js";
import { overall, parseChecks, useProblems, worst, worstFirst } from "../catalog.js";
import {
  Card,
  Facts,
  Heading,
  Loaded,
  Tabs,
  badge,
  code,
  html,
  instanceLink,
  link,
  nodeLink,
  pairs,
  serviceLink,
  tags,
  text,
  time,
} from "../parts.js";
import { TimeRange, sinceOr } from "../range.js";
import { Refused, checkColumns, unlessRefused, useRefused } from "../refused.js";
import { seesAll } from "../session.js";
import { Table } from "../table.js";
import { LockSessions } from "./lock-sessions.js";
import { Changes } from "./timeline.js";
import { latency } from "../traffic.js";

export default ({ query: { name, tab }, me }) => h(name ? Node : Nodes, { name, tab, me });

const byNode = (found) => new Map(found.data?.map((one) => [one.Node, one]));

/** As `rostra rtt` estimates it. */
function roundTripMs(one, other) {
  if (!one || !other) return null;
  const [a, b] = [one.Coord, other.Coord];
  const plain = Math.hypot(...a.Vec.map((x, i) => x - b.Vec[i])) + a.Height + b.Height;
  const adjusted = plain + a.Adjustment + b.Adjustment;
  return one === other ? 0 : 1000 * (adjusted > 0 ? adjusted : plain);
}

function Nodes() {
  const [nodes, problems] = [useLive("catalog/nodes"), useProblems()];
  const members = byNode(useLive("internal/page/members"));
  const places = byNode(usePolled("coordinate/nodes", 10_000));
  const servers = [...members.values()].filter((member) => member.Role === "server");
  const ailing = Map.groupBy(problems.data ?? [], (check) => check.Node);
  const rows = nodes.data?.map((node) => {
    const member = members.get(node.Node);
    const checks = Object.groupBy(ailing.get(node.Node) ?? [], (check) => (check.ServiceID ? "services" : "own"));
    return { ...node, ...member, Agent: member?.Status, Status: worst(checks.own), Services: worst(checks.services) };
  });
  function toServers({ Node }) {
    const known = servers.map((one) => roundTripMs(places.get(Node), places.get(one.Node))).filter(Boolean);
    return known.length ? Math.min(...known) : null;
  }
  const refused = useRefused().data;
  const status = (isOwn) =>
    unlessRefused(refused, (one, row) => one.Node === row.Node && !one.ServiceID === isOwn, overall);
  const columns = [
    ["Node", "Node", nodeLink],
    ["Health", "Status", status(true)],
    ["Its services", "Services", status(false)],
    ["Agent", "Agent", badge],
    ["Role"],
    ["Address"],
    ["Version"],
    ["RTT to nearest server", toServers, latency],
    ["Meta", (node) => pairs(node.Meta).filter((pair) => !pair.endsWith("=")), tags],
  ];
  return html`
    <${Heading} title="Nodes" />
    <${Table} title="Nodes" of=${[nodes, problems]} rows=${worstFirst(worstFirst(rows, "Services"))}
      columns=${columns} empty="No nodes found." />`;
}

function Certificates({ member, me }) {
  const isOperator = me.may("read", "operator");
  const mesh = usePolled(isOperator && "connect/ca/status", 10_000).data;
  const own = usePolled(isOperator && `internal/page/certificate/${part(member.Node)}`, 60_000);
  return html`
    <${Card} title="Certificates"><${Facts} of=${{
      Expires: own.error ? text(own.error.message) : own.data && time(own.data.EndsMs),
      Key: code(member.Key),
      "Cluster CA": member.Issuer && code(member.Issuer),
      "Mesh roots": mesh?.Bundles.find(
        (one) => mesh.Bundles.length === 1 || one.Nodes.includes(member.Node),
      )?.Roots.map(code),
    }} /><//>`;
}

const serviceColumns = (node) => [
  ["Service", "Service", serviceLink],
  ["Instance", "ID", (id, one) => instanceLink(one.Service, node, id)],
  ["Port", "Port", String],
  ["Tags", "Tags", tags],
];

function Details({ Node, Services, me }) {
  const name = Node.Node;
  const checks = useLive(`health/node/${part(name)}`, { parse: parseChecks });
  const member = byNode(useLive("internal/page/members")).get(name);
  const places = byNode(usePolled("coordinate/nodes", 10_000));
  const refused = useRefused().data?.filter((one) => one.Node === name);
  const others = [...places.keys()].filter((other) => other !== name && places.has(name));
  const trips = others.map((other) => [other, roundTripMs(places.get(name), places.get(other))]);
  return html`
    <div class="beside">
      <${Card} title="Node"><${Facts} of=${{
        Address: text(Node.Address),
        Agent: member ? html`${badge(member.Status)} ${member.Role}` : "none (external node)",
        Version: member?.Version,
        Meta: tags(pairs(Node.Meta)),
      }} /><//>
      ${member && html`<${Certificates} member=${member} me=${me} />`}
    </div>
    <${Refused} rows=${refused} />
    <${Table} title="Checks" of=${checks} rows=${worstFirst(checks.data)}
      columns=${checkColumns(refused).toSpliced(2, 1)} />
    <${Table} title="Services" rows=${Object.values(Services ?? {})} columns=${serviceColumns(name)} />
    <${Table} title="Round-trip times" rows=${trips.sort((a, b) => a[1] - b[1])} size=${10}
      columns=${[
        ["To", 0, nodeLink],
        ["Estimate", 1, latency],
      ]} empty="No estimates yet." />`;
}

function Node({ name, tab, me }) {
  const node = useLive(`catalog/node/${part(name)}`);
  const showsSessions = tab === "lock-sessions";
  function shown(found) {
    // A token may be able to read the sessions of a node that it cannot see.
    if (showsSessions && (found || !seesAll("node"))) return html`<${LockSessions} node=${found?.Node.Node ?? name} />`;
    if (found) return html`<${Details} ...${found} me=${me} />`;
    return html`<p class="empty">Node not found${seesAll("node") ? "" : ", or you may not read it"}.</p>`;
  }
  return html`
    <${Heading} title=${name} above=${link(to("nodes"), "Nodes")}>
      ${!showsSessions && html`<${TimeRange} since=${sinceOr("24h")} />`}
    <//>
    <${Tabs} names=${["overview", "lock-sessions"]} chosen=${showsSessions ? tab : "overview"} />
    <${Loaded} of=${node}>${shown}<//>
    ${!showsSessions && html`<${Changes} node=${name} since=${sinceOr("24h")} />`}`;
}
