// All services, and one with its instances, checks and traffic.

import { h } from "../vendor/preact.js";
import { amend, asked, to } from "../address.js";
import { part, useLive } from "../api.js";
import {
  health,
  isPartial,
  isProxyProblem,
  overall,
  useServices,
  withMaintenance,
  worst,
  worstFirst,
} from "../catalog.js";
import {
  Field,
  Heading,
  Lazy,
  Tabs,
  Tile,
  badge,
  counted,
  hostPort,
  html,
  instanceLink,
  lines,
  link,
  nodeLink,
  number,
  pairs,
  serviceLink,
  tags,
  toned,
} from "../parts.js";
import { MONTH, TimeRange, sinceOr } from "../range.js";
import { Refused, checkColumns, ofInstance, ofService, unlessRefused, useRefused } from "../refused.js";
import { Table } from "../table.js";
import { errorShare, errors, latency, percent, rate, rateOr, useFlows } from "../traffic.js";
import { Changes } from "./timeline.js";

/** A gateway receives its requests from outside the mesh, so they are counted as its outbound traffic. */
const isEntrance = (kind) => ["api-gateway", "ingress-gateway"].includes(kind);
const isComplete = ({ data }) => data && !data.FilteredByACLs && !data.Silent?.length;

/** A mesh gateway relays encrypted bytes, so it reports no calls. */
const idleNote = (kind) => (kind === "mesh-gateway" ? "counted at the services" : "no inbound traffic");

const USUAL_RANGES = new Map([
  ["traffic", "30m"],
  ["history", "24h"],
]);
const HEALTHS = [["", "any"], "critical", "warning", "maintenance", "passing"];
const KINDS = new Map([
  ["in the mesh", (mesh) => ["sidecar", "native"].includes(mesh)],
  ["not in the mesh", (mesh) => !mesh],
  ...["api", "ingress", "mesh", "terminating"].map((one) => [`${one}-gateway`, (mesh) => mesh === `${one}-gateway`]),
]);

const matches = (service, { health, kind, source }) =>
  (!health || service.Status === health || (health === "maintenance" && service.Maintenance > 0)) &&
  (!kind || KINDS.get(kind)?.(service.Mesh)) &&
  (!source || service.Sources.includes(source));

export default function View({ query }) {
  const { name, tab, node, id } = query;
  if (name && node && id) return h(Lazy, { load: () => import("./instance.js"), part: "Instance", name, node, id });
  return name ? h(Service, { name, tab }) : h(Services, { query });
}

function share(passing, { Instances, Maintenance }, isRefused) {
  const color = isRefused || isPartial("passing") ? "var(--wire)" : "#2fa56d";
  const upTo = (count) => `${(100 * count) / (Instances || 1)}%`;
  const stops = `${color} ${upTo(passing)}, #5b93d6 0 ${upTo(passing + Maintenance)}, #e0566a 0`;
  return html`<span class="share" style=${{ background: `linear-gradient(90deg, ${stops})` }} />${passing}`;
}

function Services({ query }) {
  const [services, refused] = [useServices(), useRefused()];
  const byName = (found, end) => new Map(found.rows?.map((flow) => [flow[end].toLowerCase(), flow]));
  const hasGateways = services.data?.some((service) => isEntrance(service.Mesh)) ?? false;
  const counts = useFlows({ by: "destination" });
  const inbound = byName(counts, "Destination");
  const outbound = byName(useFlows({ by: "source", isWanted: hasGateways }), "Source");
  const flowOf = (service) => (isEntrance(service.Mesh) ? outbound : inbound).get(service.Name.toLowerCase());
  const idle = (service) => (service.Mesh && isComplete(counts) ? idleNote(service.Mesh) : "–");
  const columns = [
    ["Service", "Name", serviceLink],
    ["Health", "Status", unlessRefused(refused.data, ofService, overall)],
    ["Instances"],
    [
      "Passing",
      "Passing",
      (count, row) =>
        share(
          count,
          row,
          refused.data?.some((one) => ofService(one, row)),
        ),
    ],
    ["Mesh"],
    ["Rate", (service) => flowOf(service)?.Rate, rateOr(idle)],
    ["Errors", (service) => errorShare(flowOf(service)), errors],
    ["Denied", (service) => flowOf(service)?.Denied || null],
    ["p99", (service) => flowOf(service)?.P99Ms, latency],
    ["Tags", "Tags", (all) => tags(all.length > 8 ? [...all.slice(0, 7), "…"] : all)],
  ];
  const sources = [...new Set([...(services.data ?? []).flatMap((one) => one.Sources), query.source])].filter(Boolean);
  const choice = (label, name, options) => html`
    <${Field} label=${label} value=${query[name]} options=${options} set=${(value) => amend({ [name]: value })} />`;
  return html`
    <${Heading} title="Services">
      ${choice("Health", "health", HEALTHS)}
      ${choice("Kind", "kind", [["", "any"], ...KINDS.keys()])}
      ${sources.length > 0 && choice("Source", "source", [["", "any"], ...sources.sort()])}
    <//>
    <${Refused} rows=${refused.data} />
    <${Table} title="Services" of=${services} rows=${services.data?.filter((one) => matches(one, query))}
      columns=${columns} empty=${services.data?.length ? "No services match the filters." : "No services found."} />`;
}

function Service({ name, tab = "instances" }) {
  const since = sinceOr(USUAL_RANGES.get(tab) ?? "5m");
  const instances = useLive(`health/service/${part(name)}`);
  const kind = instances.data?.find((one) => one.Service.Kind?.endsWith("-gateway"))?.Service.Kind;
  const end = isEntrance(kind) ? "source" : "destination";
  const flows = useFlows({ [end]: name, by: end, since });
  const flow = flows.rows?.[0];
  const unit = flow?.Protocol === "tcp" ? "connection" : "request";
  const refused = [useRefused(name), useRefused(`${name}-sidecar-proxy`)].flatMap(({ data }) => data ?? []);
  const passing = instances.data?.filter((one) => worst(one.Checks) === "passing" && !one.Guarded).length;
  const held = instances.data?.filter((one) => one.Guarded).length;
  // The modules for charts and graphs are loaded only when their tab is opened.
  const tabs = new Map([
    ["instances", () => html`<${Instances} ...${{ name, instances, refused }} />`],
    [
      "traffic",
      () => html`
      <${Lazy} key="traffic" load=${() => import("./metrics.js")} part="Traffic" ...${{ name, end, since }} />`,
    ],
    [
      "routing",
      () => html`
      <${Lazy} key="routing" load=${() => import("./chain.js")} part="Routing" ...${{ name, kind, since }} />`,
    ],
    ["history", () => html`<${Changes} service=${name} since=${since} />`],
  ]);
  const chosen = tabs.has(tab) ? tab : "instances";
  return html`
    <${Heading} title=${name} above=${kind ? link(to("gateways"), "Gateways") : link(to("services"), "Services")}>
      <${TimeRange} since=${since} longer=${chosen === "history" ? MONTH : []} />
      <a class="button" href=${to("topology", { service: name })}>Topology</a>
      <a class="button" href=${to("intentions", { service: name })}>Intentions</a>
    <//>
    ${
      held > 0 &&
      html`
      <p class="note warn" role="status">Too many instances failed at once, so the health guard keeps ${held} of them
        ${" "}in results for one window. To remove them now, run <code>rostra operator guard release</code>.</p>`
    }
    ${instances.data
      ?.flatMap((one) => one.Checks)
      .filter(isProxyProblem)
      .slice(0, 5)
      .map(
        (check) => html`
      <p class="note warn"><b>Proxy problem on ${check.Node}:</b> ${check.Output}</p>`,
      )}
    <${Refused} rows=${refused} />
    <div class="tiles">
      <${Tile} label=${asked().until ? "Passing now" : "Passing"} value=${passing}
        note="of ${counted(instances.data?.length ?? 0, "instance")}" />
      <${Tile} label="Rate" value=${flow ? rate(flow.Rate) : "–"}
        note=${flow ? counted(flow.Requests, unit) : isComplete(flows) && idleNote(kind)} />
      <${Tile} label="Errors" value=${percent(errorShare(flow))}
        note=${flow && `${number(flow.Failed)} failed${flow.Cut ? `, ${number(flow.Cut)} of them cut` : ""}`} />
      <${Tile} label="Denied" value=${flow?.Denied ?? "–"} note=${flow && "by proxies"} />
      <${Tile} label="p99 latency" value=${latency(flow?.P99Ms)} note=${flow && `p50 ${latency(flow.P50Ms)}`} />
    </div>
    <${Tabs} names=${[...tabs.keys()]} chosen=${chosen} />
    ${tabs.get(chosen)()}`;
}

function Instances({ name, instances, refused }) {
  const explained = useLive(`health/service/${part(name)}?passing&explain`);
  const proxies = useLive(`health/connect/${part(name)}`);
  const candidates = new Map(explained.data?.Candidates.map((one) => [`${one.Node}/${one.ServiceID}`, one]));
  const rows = instances.data?.map(({ Node, Service, Checks }) => ({
    ...Service,
    ...candidates.get(`${Node.Node}/${Service.ID}`),
    Node: Node.Node,
    Address: hostPort(Service.Address || Node.Address, Service.Port),
    Status: worst(withMaintenance(Checks)),
    GuardedStatus: Checks.find((check) => check.GuardedStatus)?.GuardedStatus,
    FlapScore: Checks.find((check) => check.FlapScore)?.FlapScore,
  }));
  function inResults(word, row) {
    if (word && row.Status === "maintenance") return toned("info", word);
    return row.In && refused.some((one) => ofInstance(one, row)) ? toned("warn", word) : badge(word);
  }
  const columns = [
    ["Instance", "ID", (id, one) => instanceLink(name, one.Node, id)],
    ["Health", "Status", unlessRefused(refused, ofInstance, health)],
    ["Node", "Node", nodeLink],
    ["Address"],
    ["In healthy results", (one) => one.Why && (one.In ? "included" : "excluded"), inResults],
    ["Reason", (one) => one.Why?.map((why) => why.Text) ?? [], lines],
    ["Tags", "Tags", tags],
    ["Meta", (one) => pairs(one.Meta), tags],
  ];
  const checks = [instances, proxies].flatMap((found) => found.data ?? []).flatMap((one) => one.Checks);
  const toInstance = (id, check) => instanceLink(check.ServiceName, check.Node, id);
  const distinct = new Map(withMaintenance(checks).map((check) => [`${check.Node}/${check.CheckID}`, check]));
  return html`
    <${Table} title="Instances" of=${[instances, explained]} rows=${worstFirst(rows)} columns=${columns}
      empty="No instances found." />
    <${Table} title="Checks" of=${proxies} rows=${worstFirst([...distinct.values()])}
      columns=${checkColumns(refused).with(1, ["Instance", "ServiceID", toInstance])} />`;
}
