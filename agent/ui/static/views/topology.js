// Who calls whom, as the proxies have counted it. An edge opens its figures, and why it is allowed or denied.

import { useMemo, useState } from "../vendor/hooks.js";
import { amend, go, here, to, withQuery } from "../address.js";
import { usePolled } from "../api.js";
import { useServices } from "../catalog.js";
import { Graph } from "../graph.js";
import {
  Drawer, Facts, Field, Heading, Loaded, Switch, badge, bytes, counted, html, link, number, tags, time, toneOf, toned,
} from "../parts.js";
import { Table } from "../table.js";
import {
  ENDS, Gaps, Minutes, Period, SIGNALS, isFailing, latency, percent, rate, security, useFlows,
} from "../traffic.js";
import { Explanation, IntentionEditor } from "./intention.js";

const toneOfFlow = (flow) => (flow.Denied ? "bad" : isFailing(flow) || !flow.Secured ? "warn" : "plain");
const opened = (flow) => here({ source: flow.Source, destination: flow.Destination });

/** Texts are made when they are read: of thousands of edges only a few are labelled. */
class Edge {
  constructor(flow, idOf) {
    Object.assign(this, { flow, from: idOf(flow.Source), to: idOf(flow.Destination), tone: toneOfFlow(flow) });
    this.width = Math.min(4, 1.3 + Math.log10(1 + flow.Rate));
  }

  get label() {
    const { Denied, Rate, Success } = this.flow;
    return Denied ? `${number(Denied)} denied` : `${rate(Rate)} · ${percent(Success)}`;
  }

  get note() {
    const { P99Ms, Denied } = this.flow;
    return Denied || P99Ms == null ? security(this.flow) : `${latency(P99Ms)} · ${security(this.flow)}`;
  }

  get said() {
    return `${this.from} to ${this.to}: ${this.label} ${this.note}`;
  }

  get href() {
    return opened(this.flow);
  }
}

function drawn(flows = [], services = [], { service, idle }) {
  // Flows have destinations in lower case, and people type names in any. A box has the name of the catalog.
  const known = new Map(services.map((one) => [one.Name.toLowerCase(), one]));
  const idOf = (name) => known.get(name.toLowerCase())?.Name ?? name;
  const chosen = service && idOf(service);
  const quiet = service ? [service] : idle ? services.filter((one) => one.Mesh).map((one) => one.Name) : [];
  const names = new Set([...flows.flatMap((flow) => [flow.Source, flow.Destination]), ...quiet].map(idOf));
  const nodes = [...names].sort().map((id) => {
    const { Status, Passing, Instances } = known.get(id.toLowerCase()) ?? {};
    const isOfSidecar = Status !== "passing" && Passing === Instances;
    const count = isOfSidecar ? `sidecar ${Status}` : `${Passing}/${Instances} passing`;
    const href = id === chosen ? to("services", { name: id }) : here({ service: id });
    return { id, href, note: Status ? count : "", tone: toneOf(Status), isChosen: id === chosen };
  });
  return { nodes, edges: flows.map((flow) => new Edge(flow, idOf)) };
}

export default function Topology({ query }) {
  const { service, since = "5m", source, destination, problems, idle } = query;
  const services = useServices();
  const flows = useFlows({ service, since });
  const rows = flows.rows?.filter((flow) => !problems || toneOfFlow(flow) !== "plain");
  const graph = useMemo(() => drawn(rows, services.data, query), [flows.rows, services.data, location.search]);
  const picture = () => html`
    <${Graph} key=${[service, problems, idle].join()} label="Who calls whom" ...${graph}>
      ${counted(graph.nodes.length, "service")}, ${counted(graph.edges.length, "edge")}
      ${toned("plain", "rate · success, p99")}${toned("warn", "failing or without mTLS")}${toned("bad", "╌ denied")}
    <//>`;
  const nothing = () => html`<p class="empty">No such traffic in this time. A call shows here within seconds.</p>`;
  return html`
    <${Heading} title="Topology" above=${service && link(here({ service: "" }), "The whole mesh")}>
      <${Switch} label="Only problems" on=${problems} set=${(problems) => amend({ problems })} />
      <${Switch} label="Idle services" on=${idle} set=${(idle) => amend({ idle })} />
      <${Field} label="Around" placeholder="a service" value=${service} set=${(service) => amend({ service })} />
      <${Period} since=${since} />
    <//>
    <${Gaps} of=${flows.data} />
    <div class="card"><${Loaded} of=${flows}>${graph.nodes.length ? picture : nothing}<//></div>
    <${Table} title="Edges" rows=${rows?.toSorted((a, b) => b.Denied - a.Denied)} columns=${[...ENDS, ...SIGNALS]}
      size=${20} actions=${(flow) => link(opened(flow), "Why?")} empty="No traffic." />
    ${source && destination && html`
      <${Call} key=${[source, destination].join()} source=${source} destination=${destination} since=${since}
        flow=${flows.rows?.find((flow) => flow.Source === source && flow.Destination === destination)} />`}`;
}

const figures = (flow) => ({
  [flow.Protocol === "tcp" ? "Connections" : "Requests"]:
    `${number(flow.Requests)}, of which ${number(flow.Failed)} failed (${number(flow.Denied)} tries denied)`,
  Rate: `${rate(flow.Rate)}, with retries ${rate(flow.ActualRate)}`,
  Success: flow.Success != null && `${percent(flow.Success)}, of all tries ${percent(flow.ActualSuccess)}`,
  Latency: flow.P50Ms != null && [50, 95, 99].map((p) => `p${p} ${latency(flow[`P${p}Ms`])}`).join(" · "),
  Bytes: `${bytes(flow.BytesSent)} sent, ${bytes(flow.BytesReceived)} received`,
  Secured: badge(security(flow)),
  "Denied by": flow.DeniedBy.length > 0 && tags(flow.DeniedBy),
  Last: time(flow.Last),
});

function Call({ source, destination, since, flow }) {
  const [isEditing, setEditing] = useState(false);
  const denied = useFlows({ source, destination, since, denied: true, by: "method,route" });
  const [latest] = denied.rows?.toSorted((a, b) => b.Last.localeCompare(a.Last)) ?? [];
  const request = latest?.Route?.startsWith("/") ? { method: latest.Method, path: latest.Route } : {};
  const why = usePolled(withQuery("connect/intentions/explain", { source, destination, ...request }));
  const isDenied = why.data?.Allowed === false;
  const decision = html`
    <h3>What the intentions say now${request.path && ` of ${request.method} ${request.path}`}</h3>
    <${Loaded} of=${[why, denied]}>${(told) => html`
      <${Explanation} of=${told} />
      <div class="row">
        <button class="primary" onClick=${() => setEditing(true)}>${isDenied ? "Allow…" : "Edit intention…"}</button>
        <a class="button" href=${to("flows", { source, destination, since, by: "routes" })}>Its flows</a>
      </div>`}
    <//>`;
  return html`
    <${Drawer} title="${source} → ${destination}" close=${() => go(here({ source: "", destination: "" }))}>
      ${isEditing ? html`
        <${IntentionEditor} source=${source} destination=${destination} request=${request} allows=${isDenied}
          done=${() => setEditing(false)} />` : html`
        ${flow ? html`<${Facts} of=${figures(flow)} />` : html`<p class="empty">No traffic in this time.</p>`}
        <${Minutes} source=${source} destination=${destination} />
        ${source === "(unknown)" ? html`<p class="note">This caller showed no identity of the mesh.</p>` : decision}`}
    <//>`;
}
