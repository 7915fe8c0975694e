// All gateways: those with a configuration entry, and those with a registered instance.

import { to } from "../address.js";
import { part, usePolled } from "../api.js";
import { isProxyProblem, overall, useServices } from "../catalog.js";
import { Heading, html, link, tags, toned } from "../parts.js";
import { ofService, unlessRefused, useRefused } from "../refused.js";
import { Table } from "../table.js";
import { errorShare, errors, rateOr, useFlows } from "../traffic.js";
import { UnboundRoutes } from "../unbound-routes.js";

/** The kinds that have a configuration entry. A mesh gateway has none. */
const KINDS = ["api-gateway", "ingress-gateway", "terminating-gateway"];

function Health({ name, status }) {
  const { data, error } = usePolled(status === "passing" && `health/checks/${part(name)}`, 5000);
  const shown = unlessRefused(useRefused(name).data, ofService, overall);
  if (status === "passing" && (!data || error)) return toned("plain", "unknown");
  return data?.some(isProxyProblem) ? toned("warn", "proxy problem") : shown(status, { Name: name });
}

export default function Gateways() {
  const services = useServices();
  const entries = [
    usePolled("config/api-gateway", 5000),
    usePolled("config/ingress-gateway", 5000),
    usePolled("config/terminating-gateway", 5000),
  ];
  const traffic = useFlows({ by: "source" });
  const flows = new Map(traffic.rows?.map((flow) => [flow.Source.toLowerCase(), flow]));
  const registered = (services.data ?? []).filter((one) => one.Mesh.endsWith("-gateway"));
  const all = [...registered.map((one) => ({ ...one, Kind: one.Mesh })), ...entries.flatMap((one) => one.data ?? [])];
  const rows = [...Map.groupBy(all, (one) => one.Name.toLowerCase())].map(([key, [first, second]]) => ({
    Instances: 0,
    ...second,
    ...first,
    flow: flows.get(key),
  }));
  const listeners = ({ Listeners }) =>
    Listeners?.map((one) => `${one.Protocol ?? "tcp"} ${one.Hostname ?? ""}:${one.Port}`);
  const columns = [
    [
      "Gateway",
      "Name",
      (name, one) => link(to("services", { name, tab: KINDS.includes(one.Kind) && "routing" }), name),
    ],
    ["Kind"],
    [
      "Health",
      (one) => (one.Instances ? one.Status : "no instances"),
      (status, one) => (one.Instances ? html`<${Health} name=${one.Name} status=${status} />` : toned("warn", status)),
    ],
    ["Instances"],
    ["Listeners", listeners, tags],
    ["Rate", (one) => one.flow?.Rate, rateOr(() => "–")],
    ["Errors", (one) => errorShare(one.flow), errors],
  ];
  return html`
    <${Heading} title="Gateways" />
    <${Table} title="Gateways" of=${[services, ...entries]} rows=${rows} columns=${columns}
      empty="No gateways found." />
    <${UnboundRoutes} />`;
}
