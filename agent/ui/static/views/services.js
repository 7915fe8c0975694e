// All services, and one with its instances, checks and traffic.

import { h } from "../vendor/preact.js";
import { useEffect, useState } from "../vendor/hooks.js";
import { to } from "../address.js";
import { part, useLive } from "../api.js";
import { CHECKS, health, useServices, worst, worstFirst } from "../catalog.js";
import {
  Card, Heading, Loaded, Tabs, Tile, badge, counted, html, lines, link, nodeLink, pairs, serviceLink, tags,
} from "../parts.js";
import { Table } from "../table.js";
import { ENDS, Gaps, Minutes, SIGNALS, edgeAddress, latency, percent, rate, useFlows } from "../traffic.js";

export default ({ query: { name, tab } }) => (name ? h(Service, { name, tab }) : h(Services));

function share(passing, { Instances }) {
  const background = `linear-gradient(90deg, #2fa56d ${(100 * passing) / (Instances || 1)}%, #e0566a 0)`;
  return html`<span class="share" style=${{ background }} />${passing}`;
}

function Services() {
  const services = useServices();
  const flows = new Map(useFlows({ by: "destination" }).rows?.map((flow) => [flow.Destination, flow]));
  const signal = (field) => (service) => flows.get(service.Name)?.[field];
  const columns = [
    ["Service", "Name", serviceLink],
    ["Health", "Status", badge],
    ["Instances"],
    ["Passing", "Passing", share],
    ["Mesh"],
    ["Rate", signal("Rate"), (each, service) => (service.Mesh ? rate(each) : "–")],
    ["Success", signal("Success"), percent],
    ["p99", signal("P99Ms"), latency],
    ["Tags", "Tags", (all) => tags(all.length > 8 ? [...all.slice(0, 7), "…"] : all)],
  ];
  return html`
    <${Heading} title="Services" />
    <${Table} title="Services" of=${services} rows=${services.data} columns=${columns}
      empty="There is no service that you may see." />`;
}

function Service({ name, tab = "instances" }) {
  const instances = useLive(`health/service/${part(name)}`);
  const flow = useFlows({ destination: name, by: "destination" }).rows?.[0];
  const passing = instances.data?.filter((one) => worst(one.Checks) === "passing" && !one.Guarded).length;
  const held = instances.data?.filter((one) => one.Guarded).length;
  return html`
    <${Heading} title=${name} above=${link(to("services"), "Services")}>
      <a class="button" href=${to("topology", { service: name })}>Topology around it</a>
      <a class="button" href=${to("intentions", { intentions: name })}>Its intentions</a>
    <//>
    ${held > 0 && html`
      <p class="note warn" role="status">Too many instances have failed at once: the guard holds ${held} of them in
        answers for one window. <span class="mono">rostra operator guard release</span> takes them out now.</p>`}
    <div class="tiles">
      <${Tile} label="Passing" value=${passing} note="of ${counted(instances.data?.length ?? 0, "instance")}" />
      <${Tile} label="Rate" value=${rate(flow?.Rate)} note="in the last 5 minutes" />
      <${Tile} label="Success" value=${percent(flow?.Success)} note=${flow && `${flow.Denied} denied`} />
      <${Tile} label="p99" value=${latency(flow?.P99Ms)} note=${flow && `p50 ${latency(flow.P50Ms)}`} />
    </div>
    <${Tabs} names=${["instances", "traffic", "routing"]} chosen=${tab} />
    <${tab === "traffic" ? Traffic : tab === "routing" ? Routing : Instances} name=${name} instances=${instances} />`;
}

function Instances({ name, instances }) {
  const explained = useLive(`health/service/${part(name)}?passing&explain`);
  const proxies = useLive(`health/connect/${part(name)}`);
  const candidates = new Map(explained.data?.Candidates.map((one) => [`${one.Node}/${one.ServiceID}`, one]));
  const rows = instances.data?.map(({ Node, Service, Checks }) => ({
    ...Service,
    ...candidates.get(`${Node.Node}/${Service.ID}`),
    Node: Node.Node,
    Address: `${Service.Address || Node.Address}:${Service.Port}`,
    Status: worst(Checks),
    GuardedStatus: Checks.find((check) => check.GuardedStatus)?.GuardedStatus,
    FlapScore: Checks.find((check) => check.FlapScore)?.FlapScore,
  }));
  const columns = [
    ["Instance", "ID"],
    ["Health", "Status", health],
    ["Node", "Node", nodeLink],
    ["Address"],
    ["With ?passing", (one) => one.Why && (one.In ? "in" : "out"), badge],
    ["Why", (one) => one.Why?.map((why) => why.Text) ?? [], lines],
    ["Tags", "Tags", tags],
    ["Meta", (one) => pairs(one.Meta), tags],
  ];
  const checks = [instances, proxies].flatMap((found) => found.data ?? []).flatMap((one) => one.Checks);
  const distinct = new Map(checks.map((check) => [`${check.Node}/${check.CheckID}`, check]));
  return html`
    <${Table} title="Instances" of=${[instances, explained]} rows=${worstFirst(rows)} columns=${columns}
      empty="It has no instance that you may see." />
    <${Table} title="Checks" of=${proxies} rows=${worstFirst([...distinct.values()])}
      columns=${CHECKS.with(1, ["Instance", "ServiceID"])} />`;
}

function Traffic({ name }) {
  const flows = useFlows({ service: name });
  return html`
    <${Gaps} of=${flows.data} />
    <${Card} title="Requests to it"><${Minutes} destination=${name} /><//>
    <${Table} title="Calls" of=${flows} rows=${flows.rows} columns=${[...ENDS, ...SIGNALS]}
      actions=${(flow) => link(edgeAddress(flow), "Why?")} empty="No traffic in the last 5 minutes." />`;
}

/** The library that lays pictures out is loaded only here. */
function Routing({ name }) {
  const [module, setModule] = useState({});
  useEffect(() => {
    import("./chain.js").then((data) => setModule({ data }), (error) => setModule({ error }));
  }, []);
  return html`<${Loaded} of=${module}>${({ Chain }) => h(Chain, { name })}<//>`;
}
