// Who calls whom, as the proxies have counted it. An edge opens its stats, and why it is allowed or denied.

import { useEffect, useMemo, useState } from "../vendor/hooks.js";
import { amend, go, here, to, withQuery } from "../address.js";
import { call, quoted, usePolled } from "../api.js";
import { isPartial, useServices } from "../catalog.js";
import { L7, sourceOf, useIntentions } from "../decisions.js";
import { Graph } from "../graph.js";
import { HostDenies } from "../host-denies.js";
import { shownSite, useAllSites } from "../other-sites.js";
import {
  Facts,
  Field,
  Heading,
  Loaded,
  Switch,
  badge,
  bytes,
  counted,
  html,
  link,
  number,
  tags,
  time,
  toneOf,
  toned,
} from "../parts.js";
import { sites } from "../sites.js";
import { TimeRange } from "../range.js";
import { Table } from "../table.js";
import { ENDS, Gaps, SIGNALS, errorShare, isFailing, latency, percent, rate, security, useFlows } from "../traffic.js";
import { Explanation, IntentionEditor } from "./intention.js";
import { History } from "./metrics.js";
import { Drawer } from "../drawer.js";

/** Subsets are drawn only in a graph with at most this many edges. */
const EDGES_WITH_SUBSETS_MAX = 60;

/** The current intentions decide, not past denials. If they depend on the request, the proxies' last decision does. */
const isBlocked = ({ Decision, Blocked, Denied, Requests }) =>
  Decision === "deny" || (Decision !== "allow" && (Blocked || (Denied > 0 && Denied >= Requests)));
/** A rule such as "edge: rate limit" refuses calls that the intentions allow. */
const isOfProxy = (rule) => rule.includes(": ") && !rule.includes(" => ");
const isPartlyDenied = (flow) => flow.Denied > 0 && (flow.Decision !== "allow" || flow.DeniedBy.some(isOfProxy));
const toneOfFlow = (flow) =>
  isBlocked(flow) ? "bad" : isFailing(flow) || isPartlyDenied(flow) || !flow.Secured ? "warn" : "plain";
const trafficOf = (name) =>
  sourceOf(name).Peer ? to("flows", { destination: name, by: "subsets" }) : to("services", { name, tab: "traffic" });
const opened = (flow) => flow.address ?? here({ source: flow.Source, destination: flow.Destination });

/** Texts are made when they are read: of thousands of edges only a few are labelled. */
class Edge {
  constructor(flow, from, to) {
    Object.assign(this, { flow, from, to, tone: toneOfFlow(flow) });
    this.width = Math.min(4, 1.3 + Math.log10(1 + flow.Rate));
  }

  get label() {
    const { flow } = this;
    if (isBlocked(flow)) return "denied";
    return flow.Success == null ? rate(flow.Rate) : `${rate(flow.Rate)} · ${percent(errorShare(flow))} err`;
  }

  get note() {
    const { flow } = this;
    if (isBlocked(flow)) return flow.Denied ? counted(flow.Denied, "denial") : "no denials yet";
    if (isPartlyDenied(flow)) return `${number(flow.Denied)} denied`;
    return flow.P99Ms == null ? security(flow) : `${latency(flow.P99Ms)} · ${security(flow)}`;
  }

  get said() {
    return `${this.from} to ${this.to}: ${this.label} ${this.note}`;
  }

  get href() {
    return this.flow.Subset ? trafficOf(this.from) : opened(this.flow);
  }
}

function drawn(flows = [], subsets = [], services = [], { service, idle }) {
  // Flows have destinations in lower case, and people type names in any. A box has the name of the catalog.
  const known = new Map(services.map((one) => [one.Name.toLowerCase(), one]));
  const idOf = (name) => known.get(name.toLowerCase())?.Name ?? name;
  const chosen = service && idOf(service);
  const quiet = service ? [service] : idle ? services.filter((one) => one.Mesh).map((one) => one.Name) : [];
  const names = new Set([...flows.flatMap((flow) => [flow.Source, flow.Destination]), ...quiet].map(idOf));
  const home = [...names].some((id) => sourceOf(id).Peer) ? `${shownSite()} (this site)` : undefined;
  const nodes = [...names].sort().map((id) => {
    const { Peer, Name } = sourceOf(id);
    if (Peer) {
      const group = sites.names?.includes(Peer) ? Peer : `${Peer} (peer)`;
      return { id, title: Name, note: `at ${Peer}`, group, href: here({ service: id }), isChosen: id === chosen };
    }
    const { Status, Passing, Instances } = known.get(id.toLowerCase()) ?? {};
    const isOfSidecar = Status !== "passing" && Passing === Instances;
    const count = isOfSidecar ? `sidecar ${Status}` : `${Passing}/${Instances} passing`;
    const href = id === chosen ? to("services", { name: id }) : here({ service: id });
    const tone = isPartial(Status) ? "plain" : toneOf(Status);
    return { id, href, note: Status ? count : "", tone, group: home, isChosen: id === chosen };
  });
  const edges = flows.map((flow) => new Edge(flow, idOf(flow.Source), idOf(flow.Destination)));
  const totals = `${counted(nodes.length, "service")}, ${counted(edges.length, "edge")}`;
  const called = new Set(edges.map((edge) => edge.to));
  for (const flow of subsets.filter((one) => one.Subset && called.has(idOf(one.Destination)))) {
    const name = idOf(flow.Destination);
    const id = `${name}, subset ${flow.Subset}`;
    const { group } = nodes.find((node) => node.id === name);
    nodes.push({ id, title: flow.Subset, note: `subset of ${sourceOf(name).Name}`, href: trafficOf(name), group });
    edges.push(new Edge({ ...flow, Decision: "allow" }, name, id));
  }
  return { nodes, edges, totals };
}

export default function Topology({ query }) {
  const { service, since = "5m", source, destination, problems, idle, versions, everywhere } = query;
  const services = useServices();
  const flows = useFlows({ service, since });
  const [allRows, otherSites] = useAllSites(flows.rows, { isWanted: everywhere, since, service });
  const { decision } = useIntentions();
  const rows = useMemo(
    () =>
      allRows
        ?.map((flow) => ({ ...flow, Decision: decision(flow.Source, flow.Destination) }))
        .filter((flow) => !problems || toneOfFlow(flow) !== "plain"),
    [allRows, decision, problems],
  );
  const isWanted = Boolean(versions || service) && rows?.length <= EDGES_WITH_SUBSETS_MAX;
  const subsets = useFlows({ destination: service, since, by: "destination,subset", isWanted });
  const graph = useMemo(
    () => drawn(rows, subsets.rows, services.data, query),
    // eslint-disable-next-line react-hooks/exhaustive-deps -- `query` and the graph's links are made from the URL
    [rows, subsets.rows, services.data, location.search],
  );
  const picture = () => html`
    <${Graph} key=${[service, problems, idle, versions, everywhere].join()} label="Service topology" ...${graph}>
      ${graph.totals}${toned("plain", "rate · errors, p99")}${toned("warn", "errors, some denials or no mTLS")}
      ${toned("bad", "╌ denied now")}
    <//>`;
  const nothing = () => html`<p class="empty">No matching traffic in this time range.</p>`;
  return html`
    <${Heading} title="Topology" above=${service && link(here({ service: "" }), "All services")}>
      <${Switch} label="Problems only" on=${problems} set=${(problems) => amend({ problems })} />
      <${Switch} label="Idle services" on=${idle} set=${(idle) => amend({ idle })} />
      ${!service && html`<${Switch} label="Subsets" on=${versions} set=${(versions) => amend({ versions })} />`}
      ${
        sites.names?.length > 1 &&
        html`
        <${Switch} label="All datacenters" on=${everywhere} set=${(everywhere) => amend({ everywhere })} />`
      }
      <${Field} label="Service" placeholder="all" value=${service} set=${(service) => amend({ service })} />
      <${TimeRange} since=${since} />
    <//>
    <${Gaps} of=${flows.data} />
    ${otherSites}
    <div class="card"><${Loaded} of=${flows}>${graph.nodes.length ? picture : nothing}<//></div>
    <${Table} title="Edges" rows=${rows?.toSorted((a, b) => b.Denied - a.Denied)} size=${20}
      columns=${[...ENDS, ...SIGNALS, ["Intention now", "Decision", badge]]}
      actions=${(flow) => link(opened(flow), "Why?")} empty="No traffic." />
    ${
      source &&
      destination &&
      html`
      <${Call} key=${[source, destination].join()} source=${source} destination=${destination} since=${since}
        method=${query.method} route=${query.route} allows=${query.allows} deniedBy=${query.by}
        isEditing=${Boolean(query.edit)}
        flow=${flows.rows?.find((flow) => flow.Source === source && flow.Destination === destination)} />`
    }`;
}

const flowMetrics = (flow) => ({
  [flow.Protocol === "tcp" ? "Connections" : "Requests"]:
    `${number(flow.Requests)} (${number(flow.Failed)} failed, ${number(flow.Denied)} denied)`,
  Rate: `${rate(flow.Rate)} (${rate(flow.ActualRate)} with retries)`,
  Errors: flow.Success != null && `${percent(errorShare(flow))} (${percent(1 - flow.ActualSuccess)} before retries)`,
  Latency: flow.P50Ms != null && [50, 95, 99].map((p) => `p${p} ${latency(flow[`P${p}Ms`])}`).join(" · "),
  Bytes: `${bytes(flow.BytesSent)} sent, ${bytes(flow.BytesReceived)} received`,
  Security: badge(security(flow)),
  "Denied by": flow.DeniedBy.length > 0 && tags(flow.DeniedBy),
  "Cut responses": flow.Cut > 0 && number(flow.Cut),
  "Repeated requests": flow.Repeated > 0 && number(flow.Repeated),
  "Limited by": flow.LimitedBy?.length > 0 && tags(flow.LimitedBy),
  "Last seen": time(flow.Last),
});

const ROUTES_CHECKED_MAX = 20;
/** The route of a flow is a path, or a word such as "(others)". */
const requestOf = ({ Method, Route }) => (Route?.startsWith("/") ? { method: Method, path: Route } : {});
const explanation = (source, destination, request) =>
  withQuery("connect/intentions/explain", { source, destination, ...request });

/** {data} has the routes that were denied and still are, the latest first. */
function useDeniedRoutes(source, destination, since, isWanted) {
  const denied = useFlows({ source, destination, since, denied: true, by: "method,route", isWanted });
  const { entries } = useIntentions();
  const [found, show] = useState({});
  const latest = denied.rows?.filter((row) => requestOf(row).path).toSorted((a, b) => b.Last.localeCompare(a.Last));
  const routes = JSON.stringify(latest?.slice(0, ROUTES_CHECKED_MAX).map(({ Method, Route }) => ({ Method, Route })));
  useEffect(() => {
    if (!routes) return;
    let isCurrent = true;
    const check = async (row) =>
      (await call("GET", explanation(source, destination, requestOf(row))))?.Allowed ? [] : [row];
    Promise.all(JSON.parse(routes).map(check))
      .then(
        (rows) => ({ data: rows.flat() }),
        (error) => ({ error }),
      )
      .then((result) => isCurrent && show(result));
    return () => (isCurrent = false);
  }, [source, destination, routes, entries.data]);
  return denied.error ? { error: denied.error } : found;
}

/** The URL has the route that is shown or edited, so that neither later traffic nor a reload changes it. */
function Call({ source, destination, since, method, route, allows, deniedBy, isEditing, flow }) {
  const { Peer: site, Name: remote } = sourceOf(destination);
  const denied = useDeniedRoutes(source, destination, since, !site);
  const { holds } = useIntentions();
  const shown = route ? { Method: method, Route: route } : (denied.data?.[0] ?? {});
  const request = requestOf(shown);
  const why = usePolled(!site && explanation(source, destination, request));
  const canAllow = why.data?.Allowed === false && !(route && !request.path);
  const isOfRoute = Boolean(request.path) && (Boolean(route) || holds(source, destination) === L7);
  const by = why.data?.Because.join("\n").match(/^Permissions\[(\d+)\] matches/m)?.[1];
  const edit = () =>
    go(
      here({
        method: shown.Method,
        route: shown.Route,
        by,
        edit: true,
        allows: canAllow && (route ? "route" : "call"),
      }),
    );
  const stopEditing = () =>
    amend({ edit: "", allows: "", by: "", ...(allows === "call" && { method: "", route: "" }) });
  const close = () => go(here({ source: "", destination: "", method: "", route: "", edit: "", allows: "", by: "" }));
  const others = denied.data?.filter((one) => !isOfRoute || one.Method !== shown.Method || one.Route !== shown.Route);
  const decision = site
    ? html`
    <p class="note">
      The intentions of ${site} decide this call. To test it, run${" "}
      <code>rostra mesh check ${quoted(source)}</code> on a host
      of ${source}, and look for the steps of ${remote}.
    </p>`
    : html`
    <${HostDenies} source=${source} destination=${destination} />
    <h3>Current decision${isOfRoute ? ` for ${request.method} ${request.path}` : " for all calls"}</h3>
    <${Loaded} of=${[why, denied]}>${(told) => html`
      <${Explanation} of=${told} />
      <div class="row">
        <button class="primary" onClick=${edit}>${canAllow ? "Allow…" : "Edit intention…"}</button>
        <a class="button" href=${to("flows", { source, destination, since, by: "routes" })}>Show flows</a>
      </div>
      ${
        others.length > 0 &&
        html`
        <${Table} title=${isOfRoute ? "Other denied routes" : "Denied routes"} rows=${others}
          columns=${[["Method"], ["Route"]]} size=${5}
          actions=${(one) => link(here({ method: one.Method, route: one.Route }), "Why?")} />`
      }`}
    <//>`;
  return html`
    <${Drawer} title="${source} → ${destination}" close=${close}>
      ${
        isEditing
          ? html`
        <${IntentionEditor} source=${source} destination=${destination} allows=${Boolean(allows)}
          request=${{ ...request, deniedBy, isChosen: allows === "route" }} done=${stopEditing} />`
          : html`
        ${flow ? html`<${Facts} of=${flowMetrics(flow)} />` : html`<p class="empty">No traffic in this time range.</p>`}
        ${source === "(unknown)" ? html`<p class="note">This caller presented no mesh identity.</p>` : decision}
        <${History} since=${since} source=${source} destination=${destination} />`
      }
    <//>`;
}
