// What is wrong, then what has changed.

import { to } from "../address.js";
import { usePolled } from "../api.js";
import { CHECKS, useHealth, worstFirst } from "../catalog.js";
import { Heading, Problem, Tile, badge, counted, html, link, nodeLink, number, sum, tags, time } from "../parts.js";
import { Table } from "../table.js";
import { ENDS, Gaps, edgeAddress, isFailing, rate, useFlows } from "../traffic.js";

const CHANGES = [
  ["When", (change) => new Date(change.AtMs).toISOString(), time],
  ["Change", "What", badge],
  ["Kind"],
  ["Name"],
  ["Service"],
  ["Node", "Node", nodeLink],
];
const CALLS = [
  ...ENDS, ["Failed calls", "Failed"], ["Denied tries", "Denied"],
  ["Denied by", "DeniedBy", tags], ["Last", "Last", time],
];

/** For a tile: how many are not well, once that is known. */
const verdict = (count, what, otherwise) =>
  count !== undefined && { tone: count ? "bad" : "good", note: count ? `${number(count)} ${what}` : otherwise };

function ServersTile() {
  const { data, error } = usePolled("operator/autopilot/state", 5000);
  const servers = data && Object.values(data.Servers);
  const ailing = servers?.filter((server) => !server.Healthy).length;
  const well = data?.FailureTolerance ? `can lose ${data.FailureTolerance}` : "healthy, none to spare";
  const said = error ? { tone: "bad", note: error.message } : verdict(ailing, "unhealthy", well);
  return html`<${Tile} label="Servers" href=${to("servers")} value=${servers?.length} ...${said} />`;
}

export default function Overview({ me }) {
  const [services, problems] = useHealth("internal/page/totals");
  const nodes = usePolled("catalog/nodes", 10_000);
  const changes = usePolled("internal/page/changes");
  const ca = usePolled(me.may("read", "operator") && "connect/ca/status", 30_000);
  const flows = useFlows();
  const calls = flows.rows?.filter((flow) => flow.Denied || isFailing(flow));
  const [names, ailing, instances, passing] = services.data ?? [];
  const ailingNodes = problems.data && new Set(problems.data.filter((one) => !one.ServiceID).map((one) => one.Node));
  return html`
    <${Heading} title="Overview" />
    <${Problem} error=${!problems.error && (services.error ?? flows.error)} />
    ${ca.data?.Alarms.map((alarm) => html`<p class="note warn"><a href=${to("ca")}>Mesh CA</a>: ${alarm}</p>`)}
    <${Gaps} of=${flows.data} />
    <div class="tiles" aria-busy=${[services, nodes, flows].some((one) => one.data === undefined && !one.error)}>
      <${Tile} label="Services" href=${to("services")} value=${names}
        ...${verdict(ailing, "with problems", "all passing")} />
      <${Tile} label="Instances" href=${to("services")} value=${instances}
        ...${verdict(instances && instances - passing, "not passing", "all passing")} />
      <${Tile} label="Nodes" href=${to("nodes")} value=${nodes.data?.length}
        ...${verdict(ailingNodes?.size, "with problems", "all passing")} />
      ${me.may("read", "operator") && html`<${ServersTile} />`}
      <${Tile} label="Traffic, 5 minutes" href=${to("topology")} value=${flows.rows && rate(sum(flows.rows, "Rate"))}
        ...${flows.rows && verdict(sum(flows.rows, "Denied"), "denied", counted(flows.rows.length, "edge"))} />
    </div>
    <${Table} title="Problems" of=${problems} rows=${worstFirst(problems.data)} columns=${CHECKS} size=${10}
      empty="All checks that you may see pass." />
    ${calls?.length > 0 && html`
      <${Table} title="Denied and failing calls" rows=${calls} columns=${CALLS} size=${10}
        actions=${(flow) => link(edgeAddress(flow), "Why?")} />`}
    <${Table} title="Changes in the last hour" of=${changes} rows=${changes.data} columns=${CHANGES} size=${10}
      empty="Nothing has changed." />`;
}
