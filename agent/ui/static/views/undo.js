// The preview and the undo of one write, and the parts that the preview of a rollback shares with it.

import { go, here } from "../address.js";
import { call, cli, usePolled } from "../api.js";
import { Diff, asText } from "../diff.js";
import { Loaded, Problem, counted, html, number, text, time, toned } from "../parts.js";
import { Table } from "../table.js";
import { Action } from "../action.js";
import { Drawer } from "../drawer.js";
import { policyConfirmation } from "./acl-users.js";

const DIFFS_MAX = 3;
const close = () => go(here({ undo: "" }));

export const actionBadge = (action) => toned(action === "delete" ? "bad" : "plain", action);

export const Counts = ({ Delete, Change, Create }) => html`
  <p class="note ${Delete ? "warn" : ""}">
    This will <b>delete ${number(Delete)}</b>, change ${number(Change)} and create ${counted(Create, "object")}.
  </p>`;

export const Diffs = ({ changes }) =>
  changes.map(
    (one) => html`
  <p>${actionBadge(one.Action)} <b>${text(one.Name)}</b>${one.Locked && ", which is locked"}</p>
  <${Diff} before=${asText(one.From)} after=${asText(one.To)} />`,
  );

const Listed = ({ title, rows, total, last }) => html`
  <${Table} title=${title} rows=${rows} columns=${[["Kind"], ["Name"], last]} size=${10}>
    ${total > rows.length && html`<p class="pages">${number(total - rows.length)} more are not listed.</p>`}
  <//>`;

function preview({ Index, Time, Counts: counts, Changes, Skipped, Conflicts, Error: message }) {
  const total = counts.Delete + counts.Change + counts.Create;
  const isPartial = Skipped > 0;
  async function run() {
    // A whole undo is refused by the servers if an object has changed. A partial one would skip it.
    if (isPartial && (await call("GET", `rostra/undo/${Index}`))?.Skipped !== Skipped) {
      throw new Error("An object has changed since the preview. Nothing was undone.");
    }
    await call("PUT", `rostra/undo/${Index}${isPartial ? "?partial" : ""}`);
  }
  return html`
    <p>The write was made at ${time(Time)}. Later changes are kept, and you can undo the undo.</p>
    <${Problem} error=${message && { message }} />
    ${total > 0 ? html`<${Counts} ...${counts} />` : html`<p class="note">There is nothing to undo.</p>`}
    ${
      isPartial &&
      html`
      <${Listed} title="Cannot be restored" rows=${Conflicts} total=${Skipped} last=${["Reason", "Detail"]} />`
    }
    ${
      total <= DIFFS_MAX && Changes.every((one) => "From" in one)
        ? html`<${Diffs} changes=${Changes} />`
        : html`<${Listed} title="Affected objects" rows=${Changes} total=${total}
        last=${["Action", "Action", actionBadge]} />`
    }
    ${
      total > 0 &&
      !message &&
      html`
      <${Action} label=${isPartial ? `Undo, and skip ${counted(Skipped, "object")}` : "Undo"} done=${close}
        verb="Undo" object="the write at index ${Index}"
        kind="primary" run=${run} ...${policyConfirmation(Changes)}
        command=${cli("history undo", isPartial && "-partial", String(Index))} />`
    }`;
}

export function Undo({ index }) {
  const found = usePolled(`rostra/undo/${Number(index)}`, Infinity);
  const unknown = html`<p class="empty">The history has no write with this index.</p>`;
  return html`
    <${Drawer} title="Undo the write at index ${Number(index)}" close=${close}>
      <${Loaded} of=${found}>${(report) => (report ? preview(report) : unknown)}<//>
    <//>`;
}
