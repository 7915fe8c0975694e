// The list of changes: of the cluster, a service or a node.

import { asked, here, to, withQuery } from "../address.js";
import { part, usePolled } from "../api.js";
import { isMaintenance } from "../catalog.js";
import { Lazy, badge, code, html, link, nodeLink, serviceLink, text, time, toned } from "../parts.js";
import { seesAll } from "../session.js";
import { Table } from "../table.js";

const ENTRIES_MAX = 1000;
const UNDOABLE = ["config", "intention", "key", "policy"];

/** `rows` has the newest entry first. */
export function useEntries(path, parameters) {
  const query = { until: asked().until, limit: ENTRIES_MAX, ...parameters };
  const found = usePolled(withQuery(`rostra/${path}`, query), 10_000);
  return { ...found, rows: found.data?.Entries.toReversed() };
}

export const statusOf = ({ Name, Status }) => (Status && isMaintenance({ CheckID: Name }) ? "maintenance" : Status);

/** The parameters of the view that has the versions of what an entry changed. */
function versionsOf({ Kind, Name, Count }) {
  const [source, destination] = Name.split(" => ");
  const key = Count > 1 || Name.endsWith("/") ? { prefix: Name } : { key: Name };
  const intention = destination ? { source, destination } : { entry: Name };
  return Name && { key, intention, config: { entry: Name }, policy: { policy: Name } }[Kind];
}

function summary(entry) {
  const { Kind, Summary, Action, PreviousStatus, Status, HeldBy } = entry;
  if (Kind !== "check") return text(Summary);
  if (Action === "added") return html`added as ${badge(statusOf(entry))}`;
  if (!["changed", "held"].includes(Action) || !PreviousStatus || PreviousStatus === Status) return text(Summary);
  return html`${badge(PreviousStatus)} → ${badge(Status)} ${HeldBy && toned("warn", `held back: ${HeldBy}`)}`;
}

/** A value must not forge a further line, or reverse the text beside it. */
const oneLine = (line) => line.replace(/\s+/g, " ").replace(/\p{C}/gu, "\ufffd");

/** The lines below the summary: the output of a check, and old and new values. */
function details({ Action, Output, Changes }) {
  const values = ({ Old, New }) =>
    Action === "changed" && (Old || New) ? `${Old || "(none)"} → ${New || "(none)"}` : Old || New;
  const fields = Changes.map((one) => [one.Field, values(one)].filter(Boolean).join(": "));
  return [Output, ...fields.map(oneLine)].filter(Boolean);
}

const COLUMNS = [
  ["Time", "Time", time],
  ["Index", (entry) => String(entry.Index || "")],
  ["Kind"],
  ["Name", "Name", (name, entry) => (versionsOf(entry) ? link(to("history", versionsOf(entry)), name) : text(name))],
  ["Service", "Service", serviceLink],
  ["Node", "Node", nodeLink],
  ["Change", (entry) => [entry.Summary, ...details(entry)], (_, entry) => [summary(entry), details(entry).map(code)]],
  ["By", (entry) => entry.Subject || entry.TokenDescription || entry.AccessorID],
];

export const undoLink = ({ Index }) => html`<a class="button" href=${here({ undo: Index })}>Undo…</a>`;

/** The drawer that an `undoLink` opens. */
export const UndoDrawer = () =>
  asked().undo &&
  html`
  <${Lazy} key=${asked().undo} load=${() => import("./undo.js")} part="Undo" index=${asked().undo} />`;

export function Changes({ title = "Changes", since, service, node, kind, limit = ENTRIES_MAX, size }) {
  const found = useEntries(node ? `health-history/node/${part(node)}` : "timeline", { since, service, kind, limit });
  const columns = COLUMNS.filter(([name]) => !{ Service: service, Node: node }[name]);
  const empty = seesAll("service", "node", "intention")
    ? "No changes in this time range."
    : "No changes are visible to you.";
  return html`
    <${Table} title=${title} of=${found} rows=${found.rows} columns=${columns} size=${size} empty=${empty}
      actions=${(entry) => UNDOABLE.includes(entry.Kind) && undoLink(entry)}>
      ${
        found.data &&
        html`
        <p class="pages">
          ${found.data.More && `Only the last ${limit} changes are shown. `}
          The health history begins at ${time(found.data.HealthBegins)}.
        </p>`
      }
    <//>
    <${UndoDrawer} />`;
}
