// Who has written what. A server starts a process for each question, so this view asks only when it is told to.

import { useState } from "../vendor/hooks.js";
import { amend, withQuery } from "../address.js";
import { refresh, useLive, usePolled } from "../api.js";
import { Field, Heading, Tabs, badge, html, tags, time } from "../parts.js";
import { MONTH, TimeRange } from "../range.js";
import { Table } from "../table.js";

/** The newest first, and without the signed end. */
const parse = (answer) => answer.trim().split("\n").map((line) => JSON.parse(line)).slice(0, -1).reverse();
const useTrail = (question) => useLive(withQuery("operator/audit", question), { everyMs: Infinity, parse });

const RESTORE_STEPS = new Map([
  ["state.replace", "snapshot restore"],
  ["state.raise-index", "index raised for a migration"],
  ["state.unstage", "snapshot restore (abandoned)"],
  ["state.stage", "snapshot restore (not completed)"],
]);

/** A restore writes one `state.stage` entry for each chunk of the snapshot. They are folded into its last entry. */
function withRestoresFolded(lines) {
  const rows = [];
  let restore;
  for (const line of lines) {
    const Kind = RESTORE_STEPS.get(line.Kind);
    if (line.Kind === "state.stage" && restore?.Actor === line.Actor) restore.On = [`${++restore.count} log entries`];
    else if (Kind) rows.push((restore = { ...line, Kind, count: 1 }));
    else rows.push(line);
  }
  return rows;
}

/** A time without a zone is in the reader's zone, like the times in the table. */
function zoned(text = "") {
  const date = /^\d{4}-\d\d-\d\d[ T][\d:]+$/.test(text) && new Date(text.replace(" ", "T"));
  return (date && date.toJSON()) || text;
}

function Entries({ query: { actor, kind, on, since, until, limit = "200" }, me }) {
  const [form, setForm] = useState({ actor, kind, on, limit });
  const bound = (name) => ({ value: form[name], set: (value) => setForm({ ...form, [name]: value }) });
  const operation = /^(snapshot )?restore$/.test(kind) ? "state." : kind;
  const trail = useTrail({ actor, kind: operation, name: on, since: zoned(since), until: zoned(until), limit });
  const tokens = usePolled(me.self && me.may("read", "acl") && "acl/tokens", Infinity).data;
  const names = new Map(tokens?.map((token) => [token.AccessorID, token.Description]));
  const columns = [
    ["Time", "At", time],
    ["Operation", "Kind"],
    ["Target", "On", tags],
    ["By", (line) => line.Subject ?? names.get(line.Actor.match(/[\da-f-]{36}/)?.[0])],
    ["Actor"],
    ["Raft index", "Index"],
    ["Source"],
  ];
  function search(event) {
    event.preventDefault();
    const before = location.search;
    amend(form);
    if (location.search === before) refresh();
  }
  return html`
    <form class="fields" onSubmit=${search}>
      <${Field} label="Actor" placeholder="user, accessor or node" ...${bound("actor")} />
      <${Field} label="Operation" placeholder="for example kv" ...${bound("kind")} />
      <${Field} label="Target" placeholder="part of a name" ...${bound("on")} />
      <${Field} label="Limit" options=${["200", "1000", "10000"]} ...${bound("limit")} />
      <button class="primary">Search</button>
    </form>
    <${Table} title="Entries" of=${trail} rows=${trail.data && withRestoresFolded(trail.data)} columns=${columns}
      empty="No matching entries." />`;
}

const STATES = { whole: "intact", changed: "modified" };

function Integrity() {
  const trail = useTrail({ verify: true });
  return html`
    <${Table} title="Audit log segments" of=${trail} rows=${trail.data} empty="No segment has been sealed yet."
      columns=${[["Segment"], ["State", ({ State }) => STATES[State] ?? State, badge], ["Problem"]]} />`;
}

export default ({ query, me }) => html`
  <${Heading} title="Audit log">
    ${query.tab !== "integrity" && html`<${TimeRange} since=${query.since ?? ""} longer=${[...MONTH, ["", "All"]]} />`}
  <//>
  <${Tabs} names=${["entries", "integrity"]} chosen=${query.tab ?? "entries"} />
  <${query.tab === "integrity" ? Integrity : Entries} query=${query} me=${me} />`;
