// Rate, errors and latency of each subset of a service, beside the editable weights of its splitter.

import { entryChange, useAsked, usePolled } from "../api.js";
import { Field, html, sum } from "../parts.js";
import { Table } from "../table.js";
import { errorShare, errors, latency, percent, rate, useFlows } from "../traffic.js";
import { useDraft } from "../drafts.js";
import { Form } from "../form.js";

const rounded = (weight) => Math.round(100 * weight) / 100;
const same = (one, other) => one.toLowerCase() === other.toLowerCase();
const named = (service, subset) => (subset ? `${service} ${subset}` : service);

const keyOf = ({ Service, ServiceSubset = "" }) => `${Service}/${ServiceSubset}`;

/** One row for each split, then one for each other subset of the service. `split` is what the splitter has or gets. */
function rowsOf(name, splits, resolvers) {
  const resolver = (service) => resolvers.find((one) => same(one.Name, service));
  const rows = splits.map((split) => {
    const { Service = name, ServiceSubset, Weight = 0 } = split;
    const Subset = ServiceSubset ?? resolver(Service)?.DefaultSubset ?? "";
    return { key: keyOf({ Service, ServiceSubset }), split, Weight, Service, Subset };
  });
  const others = Object.keys(resolver(name)?.Subsets ?? {})
    .filter((subset) => !rows.some((row) => same(row.Service, name) && row.Subset === subset))
    .map((Subset) => ({
      key: keyOf({ Service: name, ServiceSubset: Subset }),
      split: { ServiceSubset: Subset },
      Service: name,
      Subset,
    }));
  return [...rows, ...others];
}

const NO_WEIGHT = "Enter a number from 0 to 100, with at most two decimals.";
const isWeight = (typed) => /^\d+(\.\d\d?)?$/.test(typed) && Number(typed) <= 100;

export function Subsets({ name, since }) {
  // Lists, because a request for one entry is a 404 for most services.
  const [splitters, resolvers] = [usePolled("config/service-splitter"), usePolled("config/service-resolver")];
  const stored = splitters.data?.find((one) => same(one.Name, name));
  const splits = stored?.Splits ?? [];
  const subsets = rowsOf(name, splits, resolvers.data ?? []);
  const destination = splits.every(({ Service = name }) => same(Service, name)) ? name : "";
  const flows = useFlows({ destination, since, by: "destination,subset", isWanted: subsets.length > 0 });
  if (!subsets.length || !splitters.data) return null;
  const flowOf = (row) => flows.rows?.find((flow) => same(flow.Destination, row.Service) && flow.Subset === row.Subset);
  const rows = subsets.map((row) => ({ ...row, flow: flowOf(row) }));
  return html`<${Weights} name=${name} stored=${stored} rows=${rows} of=${[splitters, resolvers]} />`;
}

function Weights({ name, stored, rows, of }) {
  const draft = useDraft({
    id: `weights ${name.toLowerCase()}`,
    title: `the weights of ${name}`,
    stored: Object.fromEntries(rows.map((row) => [row.key, String(row.Weight ?? "")])),
    version: stored?.ModifyIndex ?? 0,
  });
  const typed = (row) => (draft.value[row.key] ?? "").trim();
  const weighted = rows.filter((row) => row.Weight !== undefined || typed(row));
  const isWellFormed = weighted.every((row) => isWeight(typed(row)));
  const Splits = weighted.map((row) => ({ ...row.split, Weight: Number(typed(row)) }));
  const total = rounded(sum(Splits, "Weight"));
  /** Of two splits, the other one gets the rest. */
  function weigh(row, weight) {
    const other =
      weighted.length === 2 && weighted.includes(row) && isWeight(weight) && weighted.find((one) => one !== row);
    draft.set({ [row.key]: weight, ...(other && { [other.key]: String(rounded(100 - weight)) }) });
  }
  const sumProblem = isWellFormed && total !== 100 && `The weights add up to ${total}. They must add up to 100.`;
  const input = (_, row) => html`
    <${Field} label="Weight of ${named(row.Service, row.Subset)}" isLabelHidden class="weight" inputmode="decimal"
      placeholder="none" value=${draft.value[row.key]} set=${(weight) => weigh(row, weight)}
      problem=${weighted.includes(row) && !isWeight(typed(row)) && NO_WEIGHT} />`;
  const requests = sum(rows.map((row) => row.flow).filter(Boolean), "Requests");
  const columns = [
    ["Subset", (row) => named(row.Service, row.Subset)],
    ["Weight, %", "Weight", input],
    ["Actual share", ({ flow }) => (requests ? (flow?.Requests ?? 0) / requests : null), percent],
    ["Requests", ({ flow }) => flow?.Requests],
    ["Rate", ({ flow }) => flow?.Rate, rate],
    ["Errors", ({ flow }) => errorShare(flow), errors],
    ["p50", ({ flow }) => flow?.P50Ms, latency],
    ["p99", ({ flow }) => flow?.P99Ms, latency],
  ];
  const change = entryChange({ Kind: "service-splitter", Name: name, ...stored, Splits, ModifyIndex: draft.version });
  const lint = useAsked(draft.isChanged && isWellFormed && total === 100 && "config/lint", change.body.Write[0]);
  // A filter may hide the field with a problem, so the form's own check is not enough.
  const save = { label: "Save weights", ...change, disabled: !draft.isChanged || !isWellFormed || total !== 100 };
  return html`
    <${Form} draft=${draft} save=${save}>
      <${Table} title="Subsets" of=${of} rows=${rows} columns=${columns} keyOf=${(row) => row.key} />
      ${draft.isChanged && sumProblem && html`<p class="note warn" role="status">${sumProblem}</p>`}
      ${lint.data?.map((warning) => html`<p class="note warn" role="status">${warning}</p>`)}
    <//>`;
}
