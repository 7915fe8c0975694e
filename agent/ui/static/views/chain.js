// The discovery chain of a service as a picture, and the weights of its splitter.

import { useState } from "../vendor/hooks.js";
import { to } from "../address.js";
import { entryChange, part, useLive } from "../api.js";
import { Graph } from "../graph.js";
import { keyOf } from "../layout.js";
import { Action, Card, Field, Loaded, Overtaken, html, lines, sum } from "../parts.js";
import { Table } from "../table.js";

const named = (service, subset) => (subset ? `${service} ${subset}` : service);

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

function Weights({ stored }) {
  const [draft, setDraft] = useState();
  const entry = draft ?? stored;
  const Splits = entry.Splits.map((split) => ({ ...split, Weight: Number(split.Weight ?? 0) }));
  const rounded = (weight) => Math.round(100 * weight) / 100;
  const total = rounded(sum(Splits, "Weight"));
  function weigh(at, Weight) {
    const other = (split) => (Splits.length === 2 ? { ...split, Weight: rounded(100 - Weight) } : split);
    setDraft({ ...entry, Splits: entry.Splits.map((split, i) => (i === at ? { ...split, Weight } : other(split))) });
  }
  return html`
    <${Card} title="Weights"><div class="stack">
      <div class="fields">${entry.Splits.map((split, i) => html`
        <${Field} label=${named(split.Service ?? entry.Name, split.ServiceSubset)} type="number" min="0" max="100"
          step="any" value=${split.Weight ?? 0} set=${(weight) => weigh(i, weight)} />`)}
      </div>
      ${total !== 100 && html`<p class="note warn">They add up to ${total}, and have to make 100.</p>`}
      ${entry.ModifyIndex !== stored.ModifyIndex && html`<${Overtaken} reload=${() => setDraft()} />`}
      <${Action} label="Save weights" ...${entryChange({ ...entry, Splits })} disabled=${!draft || total !== 100}
        done=${() => setDraft()} />
    </div><//>`;
}

export function Chain({ name }) {
  const chain = useLive(`discovery-chain/${part(name)}?explain`);
  const splitter = useLive(`config/service-splitter/${part(name)}`);
  return html`
    <${Card} title="Discovery chain"><${Loaded} of=${chain}>${({ Chain }) => html`
      <${Graph} key=${String(Object.keys(Chain.Nodes))} label="The chain" isLow ...${drawn(Chain)}>
        Protocol: ${Chain.Protocol}
      <//>`}
    <//><//>
    ${splitter.data && html`<${Weights} stored=${splitter.data} />`}
    <${Table} title="Why it is so" rows=${Object.entries(chain.data?.Explanation ?? {})}
      columns=${[["Step", 0], ["Because", 1, lines]]} />`;
}
