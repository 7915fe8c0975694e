// The traffic of a service or an edge over time, and the Traffic tab of a service.

import { part, usePolled } from "../api.js";
import { Chart } from "../chart.js";
import { Card, Loaded, html, link, nodeLink, toneOf } from "../parts.js";
import { Table } from "../table.js";
import { ENDS, Gaps, SIGNALS, edgeAddress, errorShare, errors, latency, percent, rate, useFlows } from "../traffic.js";
import { Subsets } from "./subsets.js";
import { statusOf, useEntries } from "./timeline.js";

const SETTLING_MS = 10_000;
const SUBSETS_MAX = 6;
const perSecond = (value) => (value == null ? "–" : `${Number(value.toPrecision(3))}/s`);

/** The start of each interval that a response covers. */
function intervals({ Since, Seconds, Interval, Flows }) {
  const [first, step] = [Date.parse(Since), 1000 * Interval];
  const times = Array.from({ length: Math.ceil(Seconds / Interval) }, (_, i) => first + i * step);
  // An interval that has just begun is left out: its counts are still arriving, and would look like an outage.
  const hasJustBegun = first + 1000 * Seconds - times.at(-1) < SETTLING_MS;
  const hasEarlier = times.length > 2 && Flows.some((row) => Date.parse(row.Time) < times.at(-1));
  return hasJustBegun && hasEarlier ? times.slice(0, -1) : times;
}

function charts(response, bySubset, marks) {
  const totals = response.Flows;
  const times = intervals(response);
  if (times.length < 2) return html`<p class="empty">This time range has only one data point. Choose a longer one.</p>`;
  function series(name, rows, valueOf, tone) {
    const byTime = new Map(rows.map((row) => [Date.parse(row.Time), row]));
    return { name, tone, values: times.map((at) => valueOf(byTime.get(at))) };
  }
  const subsets = [
    ...Map.groupBy(
      bySubset.filter((row) => row.Subset),
      (row) => row.Subset,
    ),
  ]
    .sort(([a], [b]) => a.localeCompare(b))
    .slice(0, SUBSETS_MAX);
  const each = (name, valueOf) =>
    subsets.length
      ? [...subsets.map(([subset, rows]) => series(subset, rows, valueOf)), series("total", totals, valueOf, "plain")]
      : [series(name, totals, valueOf)];
  const denied = series("denied", totals, (row) => (row?.Denied ? (row.Rate * row.Denied) / row.Requests : 0), "warn");
  const rates = [...each("total", (row) => row?.Rate ?? 0), ...(denied.values.some(Boolean) ? [denied] : [])];
  const latencies = subsets.length
    ? each("p99", (row) => row?.P99Ms)
    : [50, 95, 99].map((p) => series(`p${p}`, totals, (row) => row?.[`P${p}Ms`]));
  const unit = totals.length && totals.every((row) => row.Protocol === "tcp") ? "Connection" : "Request";
  return html`
    <div class="charts">
      <${Chart} title="${unit} rate" times=${times} series=${rates} format=${perSecond} least=${0.04} />
      <${Chart} title="Error rate" times=${times} series=${each("errors", errorShare)} format=${percent}
        least=${0.01} marks=${marks} />
      <${Chart} title=${subsets.length ? "p99 latency" : "Latency"} times=${times} series=${latencies}
        format=${latency} marks=${marks} />
    </div>`;
}

const markOf = (entry) => ({
  at: Date.parse(entry.Time),
  text: `${entry.Kind} ${entry.Name}: ${entry.Summary}`,
  tone: toneOf(statusOf(entry)),
});

/** The props `source` and `destination` choose the flows. */
export function History({ since, ...ends }) {
  const totals = useFlows({ ...ends, since, by: "time" });
  const isWanted = Boolean(ends.destination);
  const bySubset = useFlows({ ...ends, since, by: "time,subset", isWanted });
  const isLocal = ends.destination && !ends.destination.startsWith("peer:");
  const changes = useEntries("timeline", { service: isLocal ? ends.destination : ends.source, since });
  const marks = changes.rows?.map(markOf);
  return html`
    <${Card} title="Charts"><div class="stack">
      <${Loaded} of=${totals}>${(response) => charts(response, bySubset.rows ?? [], marks)}<//>
    </div><//>`;
}

/** A retry hides a failure from the caller, so an instance is judged by its attempts. */
const triesErrorShare = ({ ActualSuccess }) => (ActualSuccess == null ? null : 1 - ActualSuccess);
const INSTANCES = [
  ["Instance"],
  ["Node", "Node", nodeLink],
  ["Proxy port", "Port", String],
  ["Attempts", "Tries"],
  ["Failed", "FailedTries"],
  ["Rate", "ActualRate", rate],
  ["Errors", triesErrorShare, errors],
  ...SIGNALS.slice(2, -1),
];

/** The flow log knows an instance by the node and port of its proxy. Those with the most failures come first. */
function Instances({ name, since }) {
  const flows = useFlows({ destination: name, since, by: "node,port" });
  const proxies = usePolled(`catalog/connect/${part(name)}`, 15_000);
  const registered = (proxies.data ?? [])
    .filter((one) => one.ServiceKind)
    .map((one) => ({
      Instance: one.ServiceProxy?.DestinationServiceID || one.ServiceID,
      Node: one.Node,
      Port: one.ServiceProxy?.Config?.bind_port ?? one.ServicePort,
    }));
  const counted = flows.rows?.filter((flow) => flow.CountedBy !== "source") ?? [];
  const rows = [...Map.groupBy([...registered, ...counted], (one) => `${one.Node}:${one.Port}`).values()]
    .map((parts) => Object.assign({ Tries: 0, FailedTries: 0 }, ...parts))
    .sort((a, b) => b.FailedTries - a.FailedTries);
  return html`
    <${Table} title="Traffic by instance" of=${[flows, proxies]} rows=${rows} columns=${INSTANCES} size=${10}
      empty="No instance has a proxy.">
      <p class="pages">Each instance's proxy counts the requests that reach it, including retries.</p>
    <//>`;
}

/** `end`: "destination", or "source" for a gateway. */
export function Traffic({ name, end, since }) {
  const flows = useFlows({ service: name, since });
  return html`
    <${Gaps} of=${flows.data} />
    <${Subsets} name=${name} since=${since} />
    <${History} since=${since} ...${{ [end]: name }} />
    ${end === "destination" && html`<${Instances} name=${name} since=${since} />`}
    <${Table} title="Callers and upstreams" of=${flows} rows=${flows.rows} columns=${[...ENDS, ...SIGNALS]}
      actions=${(flow) => link(edgeAddress(flow, since), "Why?")} empty="No traffic in this time range." />`;
}
