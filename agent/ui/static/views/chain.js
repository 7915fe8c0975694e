// The routing of a service: its discovery chain as a graph, or the listeners and routes of a gateway.

import { to } from "../address.js";
import { part, useLive, usePolled } from "../api.js";
import { Graph } from "../graph.js";
import { keyOf } from "../layout.js";
import { Card, Loaded, html, lines } from "../parts.js";
import { Table } from "../table.js";
import { Gateway } from "./gateway.js";
import { Subsets } from "./subsets.js";

function matched({ PathExact, PathPrefix, PathRegex, Methods = [], Header = [], QueryParam = [] } = {}) {
  const path = PathExact ?? PathRegex ?? `${PathPrefix ?? "/"}*`;
  return [...Methods, path, ...[...Header, ...QueryParam].map((one) => one.Name)].join(" ");
}

function drawn({ Nodes, Targets }) {
  const steps = Object.entries(Nodes).filter(([, node]) => !node.Resolver);
  const nodes = [
    ...steps.map(([id, node]) => ({ id, title: node.Name.replace(/(\.default){1,2}$/, ""), note: node.Type })),
    ...Object.values(Targets).map(({ ID, Service, ServiceSubset }) => ({
      id: `resolver:${ID}`,
      title: Service,
      note: ServiceSubset ? `subset ${ServiceSubset}` : "all instances",
      href: to("services", { name: Service }),
    })),
  ];
  const ways = Object.entries(Nodes).flatMap(([from, { Routes = [], Splits = [], Resolver }]) => [
    ...Routes.map((route) => ({ from, to: route.NextNode, label: matched(route.Definition.Match?.HTTP) })),
    ...Routes.filter((route) => route.MirrorNode).map((route) => ({ from, to: route.MirrorNode, label: "mirror" })),
    ...Splits.map(({ NextNode, Weight = 0 }) => ({ from, to: NextNode, label: `${Weight}%`, width: 1 + Weight / 40 })),
    ...(Resolver?.Failover?.Targets ?? []).map((id) => ({ from, to: `resolver:${id}`, label: "failover" })),
  ]);
  const joined = (same) => ({ ...same[0], label: same.map((way) => way.label).join(", ") });
  return { nodes, edges: [...Map.groupBy(ways, keyOf).values()].map(joined) };
}

function Chain({ name, since }) {
  const chain = useLive(`discovery-chain/${part(name)}?explain`);
  return html`
    <${Subsets} name=${name} since=${since} />
    <${Card} title="Discovery chain"><${Loaded} of=${chain}>${({ Chain }) => html`
      <${Graph} key=${String(Object.keys(Chain.Nodes))} label="Discovery chain" isLow ...${drawn(Chain)}>
        Protocol: ${Chain.Protocol}
      <//>`}
    <//><//>
    <${Table} title="Explanation" rows=${Object.entries(chain.data?.Explanation ?? {})}
      columns=${[
        ["Step", 0],
        ["Reason", 1, lines],
      ]} />`;
}

/** `kind`: that of a registered gateway. A gateway may also have an entry and no instance. */
export function Routing({ name, kind, since }) {
  const entry = usePolled(!kind && `internal/page/gateway/${part(name)}`, Infinity);
  if (kind || entry.data) return html`<${Gateway} name=${name} />`;
  return html`<${Loaded} of=${entry}>${() => html`<${Chain} name=${name} since=${since} />`}<//>`;
}
