// Rate, errors and latency of each subset of a service, beside the editable weights of its splitter.

import { useState } from "../vendor/hooks.js";
import { entryChange, usePolled } from "../api.js";
import { Action, Overtaken, html, sum, text } from "../parts.js";
import { Table } from "../table.js";
import { errorShare, errors, latency, percent, rate, useFlows } from "../traffic.js";

const rounded = (weight) => Math.round(100 * weight) / 100;
const same = (one, other) => one.toLowerCase() === other.toLowerCase();
const named = (service, subset) => (subset ? `${service} ${subset}` : service);

/** One row for each split, then one for each other subset of the service. `at` is the position of a split. */
function rowsOf(name, splits, resolvers, flows) {
  const resolver = (service) => resolvers.find((one) => same(one.Name, service));
  const rows = splits.map(({ Service = name, ServiceSubset, Weight = 0 }, at) => (
    { at, Weight, Service, Subset: ServiceSubset ?? resolver(Service)?.DefaultSubset ?? "" }
  ));
  const others = Object.keys(resolver(name)?.Subsets ?? {})
    .filter((subset) => !rows.some((row) => same(row.Service, name) && row.Subset === subset));
  return [...rows, ...others.map((Subset) => ({ Service: name, Subset }))].map((row) => (
    { ...row, flow: flows.find((flow) => same(flow.Destination, row.Service) && flow.Subset === row.Subset) }
  ));
}

export function Subsets({ name, since }) {
  // Lists, because a request for one entry is a 404 for most services.
  const [splitters, resolvers] = [usePolled("config/service-splitter"), usePolled("config/service-resolver")];
  const [draft, setDraft] = useState();
  const stored = splitters.data?.find((one) => same(one.Name, name));
  const entry = stored && (draft ?? stored);
  const splits = entry?.Splits ?? [];
  const isWanted = Boolean(stored || resolvers.data?.some((one) => same(one.Name, name) && one.Subsets));
  const destination = splits.every(({ Service = name }) => same(Service, name)) ? name : "";
  const flows = useFlows({ destination, since, by: "destination,subset", isWanted });
  if (!isWanted) return null;
  const rows = rowsOf(name, splits, resolvers.data ?? [], flows.rows ?? []);
  const requests = sum(rows.map((row) => row.flow).filter(Boolean), "Requests");
  const Splits = splits.map((split) => ({ ...split, Weight: Number(split.Weight ?? 0) }));
  const total = rounded(sum(Splits, "Weight"));
  function weigh(at, Weight) {
    const other = (split) => (splits.length === 2 ? { ...split, Weight: rounded(100 - Weight) } : split);
    setDraft({ ...entry, Splits: splits.map((split, i) => (i === at ? { ...split, Weight } : other(split))) });
  }
  const input = (weight, { at, Service, Subset }) => (at === undefined ? text("") : html`
    <input type="number" min="0" max="100" step="any" aria-label="Weight of ${named(Service, Subset)}" value=${weight}
      onInput=${(event) => weigh(at, event.target.value)} /> %`);
  const columns = [
    ["Subset", (row) => named(row.Service, row.Subset)],
    ["Weight", "Weight", input],
    ["Actual share", ({ flow }) => (requests ? (flow?.Requests ?? 0) / requests : null), percent],
    ["Requests", ({ flow }) => flow?.Requests],
    ["Rate", ({ flow }) => flow?.Rate, rate],
    ["Errors", ({ flow }) => errorShare(flow), errors],
    ["p50", ({ flow }) => flow?.P50Ms, latency],
    ["p99", ({ flow }) => flow?.P99Ms, latency],
  ];
  return html`
    <${Table} title="Subsets" of=${[splitters, resolvers]} rows=${rows} columns=${columns}>${entry && html`
      <div class="stack">
        ${total !== 100 && html`<p class="note warn">The weights add up to ${total}. They must add up to 100.</p>`}
        ${entry.ModifyIndex !== stored.ModifyIndex && html`<${Overtaken} reload=${() => setDraft()} />`}
        <${Action} label="Save weights" ...${entryChange({ ...entry, Splits })} disabled=${!draft || total !== 100}
          done=${() => setDraft()} />
      </div>`}
    <//>`;
}
