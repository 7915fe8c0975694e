// What is wrong, then what has changed.

import { to } from "../address.js";
import { usePolled } from "../api.js";
import { CHECKS, useHealth, worstFirst } from "../catalog.js";
import {
  Heading,
  Lazy,
  Problem,
  Tile,
  badge,
  html,
  link,
  nodeLink,
  number,
  sum,
  tags,
  time,
  withCode,
} from "../parts.js";
import { RefusedTraffic, useRefusedTraffic } from "../refused-traffic.js";
import { Refused, useRefused } from "../refused.js";
import { seesAll } from "../session.js";
import { isRemote } from "../sites.js";
import { Table } from "../table.js";
import { ENDS, Gaps, edgeAddress, errorShare, errors, isFailing, rate, useFlows } from "../traffic.js";
import { Changes } from "./timeline.js";
import { UnboundRoutes } from "../unbound-routes.js";

const CONDITIONS = [
  ["Status", "Status", badge],
  ["Node", "Node", nodeLink],
  ["Process"],
  ["Part"],
  ["Problem", "Problem", withCode],
  ["Remedy", "Remedy", withCode],
];
const lastProblem = ({ LastDenied, LastFailed }) =>
  new Date(LastFailed ?? 0) > new Date(LastDenied ?? 0) ? LastFailed : LastDenied;
const CALLS = [
  ...ENDS,
  ["Errors", errorShare, errors],
  ["Failed"],
  ["Denied"],
  ["Denied by", "DeniedBy", tags],
  ["Last seen", lastProblem, time],
];

/** The note of a tile. It is green only if `found` is current and the token may read all of `resources`. */
function verdict(found, count, what, otherwise, ...resources) {
  if (found.error) return { tone: "warn", note: "unknown" };
  if (count === undefined) return {};
  if (count) return { tone: "bad", note: `${number(count)} ${what}` };
  return seesAll(...resources) ? { tone: "good", note: otherwise } : { note: "filtered by ACLs" };
}

function andPlanned(said, count) {
  if (!count) return said;
  const note = `${number(count)} in maintenance`;
  return said.tone === "good" ? { tone: "info", note } : { ...said, note: `${said.note}, ${note}` };
}

function ofTraffic(flows, refusals) {
  if (refusals) return { tone: "bad", note: `refused in ${number(refusals)} ${refusals > 1 ? "places" : "place"}` };
  if (!flows.rows) return {};
  const [failed, denied] = ["Failed", "Denied"].map((field) => sum(flows.rows, field));
  const note = `${number(failed)} failed, ${number(denied)} denied`;
  if (failed || denied) return { tone: failed ? "bad" : "warn", note };
  if (flows.data.Silent?.length || flows.data.Truncated) return { tone: "warn", note: "incomplete" };
  const said = verdict(flows, 0, "", "no errors", "service", "intention");
  return flows.rows.length || said.tone !== "good" ? said : {};
}

function ServersTile() {
  const found = usePolled("operator/autopilot/state", 5000);
  const { data, error } = found;
  const servers = data && Object.values(data.Servers);
  const ailing = servers?.filter((server) => !server.Healthy).length;
  const well = `healthy, failure tolerance ${data?.FailureTolerance}`;
  const said = error ? { tone: "bad", note: error.message } : verdict(found, ailing, "unhealthy", well);
  return html`<${Tile} label="Servers" href=${to("servers")} value=${servers?.length} ...${said} />`;
}

export default function Overview({ me }) {
  const [services, problems] = useHealth("internal/page/totals?details");
  const nodes = usePolled("catalog/nodes", 10_000);
  const ca = usePolled(me.may("read", "operator") && "connect/ca/status", 30_000);
  const migration = usePolled(me.may("read", "operator") && !isRemote() && "operator/migration", 5000);
  const reported = usePolled(me.may("read", "operator") && !isRemote() && "agent/conditions", 5000).data?.Conditions;
  const flows = useFlows();
  const refused = useRefused().data;
  const traffic = useRefusedTraffic();
  const conditions = [...(traffic?.servers ?? []), ...(reported ?? [])];
  const { refusedInstances = [], refusedNodes = [] } = Object.groupBy(refused ?? [], (one) =>
    one.ServiceID ? "refusedInstances" : "refusedNodes",
  );
  const calls = flows.rows?.filter((flow) => flow.Denied || isFailing(flow));
  const [names, ailing, instances, passing, maintenance = 0] = services.data ?? [];
  const { failing = [], planned = [] } = Object.groupBy(problems.data ?? [], (check) =>
    check.Status === "maintenance" ? "planned" : "failing",
  );
  const nodesOf = (checks) => problems.data && new Set(checks.filter((one) => !one.ServiceID).map((c) => c.Node)).size;
  const ofNodes =
    refusedNodes.length && !nodesOf(failing)
      ? verdict(problems, refusedNodes.length, "refused")
      : verdict(problems, nodesOf(failing), "with problems", "all passing", "node");
  const unplanned = instances && instances - passing - maintenance;
  const ofServices = (count, what, refusals) =>
    refusals && !count
      ? verdict(services, refusals, "refused")
      : verdict(services, count, what, maintenance ? "no problems" : "all passing", "service", "node");
  const noneFails = planned.length ? "No checks fail outside of maintenance." : "All checks are passing.";
  const allPass = refused?.length ? "The catalog has no failing checks, but it lacks the refused updates." : noneFails;
  return html`
    <${Heading} title="Overview" />
    <${Problem} error=${!problems.error && (services.error ?? flows.error)} />
    ${ca.data?.Alarms.map((alarm) => html`<p class="note warn"><a href=${to("ca")}>Mesh CA</a>: ${alarm}</p>`)}
    ${
      migration.data &&
      migration.data.Phase !== "none" &&
      html`
      <${Lazy} load=${() => import("./migration.js")} part="Migration" found=${migration} />`
    }
    <${Gaps} of=${flows.data} />
    <div class="tiles" aria-busy=${[services, nodes, flows].some((one) => one.data === undefined && !one.error)}>
      <${Tile} label="Services" href=${to("services")} value=${names}
        ...${ofServices(ailing, "with problems", new Set(refusedInstances.map((one) => one.ServiceName)).size)} />
      <${Tile} label="Instances" href=${to("services")} value=${instances}
        ...${andPlanned(ofServices(unplanned, "not passing", refusedInstances.length), maintenance)} />
      <${Tile} label="Nodes" href=${to("nodes")} value=${nodes.data?.length}
        ...${andPlanned(ofNodes, nodesOf(planned))} />
      ${me.may("read", "operator") && html`<${ServersTile} />`}
      <${Tile} label="Traffic, 5 minutes" href=${to("topology")}
        value=${flows.rows?.length ? rate(sum(flows.rows, "Rate")) : flows.rows || flows.error ? "–" : undefined}
        ...${ofTraffic(flows, traffic?.Refusals)} />
    </div>
    <${RefusedTraffic} found=${traffic} />
    ${
      conditions.length > 0 &&
      html`
      <${Table} title="Problems of the servers and this agent" rows=${worstFirst(conditions)} columns=${CONDITIONS}
        size=${10} />`
    }
    <${Refused} rows=${refused} />
    <${UnboundRoutes} />
    <${Table} title="Failing checks" of=${problems} rows=${worstFirst(failing)} columns=${CHECKS} size=${10}
      empty=${seesAll("service", "node") ? allPass : "No failing checks are visible to you."} />
    ${planned.length > 0 && html`<${Table} title="In maintenance" rows=${planned} columns=${CHECKS} size=${10} />`}
    ${
      calls?.length > 0 &&
      html`
      <${Table} title="Denied and failing calls" rows=${calls} columns=${CALLS} size=${10}
        actions=${(flow) => link(edgeAddress(flow), "Why?")} />`
    }
    <${Changes} title="Changes in the last hour" since="1h" limit=${200} size=${10} />`;
}
