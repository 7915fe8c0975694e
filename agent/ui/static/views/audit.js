// Who has written what. A server starts a process for each question, so this view asks only when it is told to.

import { useState } from "../vendor/hooks.js";
import { amend, withQuery } from "../address.js";
import { refresh, useLive } from "../api.js";
import { Field, Heading, Tabs, badge, html, lines, number, time, toned } from "../parts.js";
import { MONTH, TimeRange } from "../range.js";
import { Table } from "../table.js";

/** The newest first, and without the signed end. */
const parse = (answer) =>
  answer
    .trim()
    .split("\n")
    .map((line) => JSON.parse(line))
    .slice(0, -1)
    .reverse();
const useTrail = (question) => useLive(withQuery("operator/audit", question), { everyMs: Infinity, parse });

const TONES = { applied: "good", refused: "bad", "without effect": "warn" };
const OUTCOMES = [["", "any"], ...Object.keys(TONES), "unknown"];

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

const targetsOf = ({ On, Changed = [] }) => [...On, ...Changed.filter((name) => !On.includes(name))];

function Entries({ query: { actor, kind, on, outcome, since, until, limit = "200" } }) {
  const [form, setForm] = useState({ actor, kind, on, outcome, limit });
  const bound = (name) => ({ value: form[name], set: (value) => setForm({ ...form, [name]: value }) });
  const operation = /^(snapshot )?restore$/.test(kind) ? "state." : kind;
  const trail = useTrail({
    actor,
    kind: operation,
    name: on,
    outcome,
    since: zoned(since),
    until: zoned(until),
    limit,
  });
  const columns = [
    ["Time", "At", time],
    ["Outcome", (line) => line.Outcome ?? "unknown", (word) => toned(TONES[word] ?? "plain", word)],
    ["Operation", "Kind"],
    ["Target", targetsOf, lines],
    ["By", (line) => line.Subject ?? line.TokenDescription],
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
      <${Field} label="Actor" placeholder="user, token or node" ...${bound("actor")} />
      <${Field} label="Operation" placeholder="for example kv" ...${bound("kind")} />
      <${Field} label="Target" placeholder="part of a name" ...${bound("on")} />
      <${Field} label="Outcome" options=${OUTCOMES} ...${bound("outcome")} />
      <${Field} label="Limit" options=${["200", "1000", "10000"]} ...${bound("limit")} />
      <button class="primary">Search</button>
    </form>
    <${Table} title="Entries" of=${trail} rows=${trail.data && withRestoresFolded(trail.data)} columns=${columns}
      empty="No matching entries.">
      ${
        trail.data?.length === Number(limit) &&
        html`
        <p class="pages">
          Only the last ${number(limit)} matching entries are shown. Raise the limit, or narrow the search.
        </p>`
      }
    <//>`;
}

const STATES = { whole: "intact", changed: "modified" };

function Integrity() {
  const trail = useTrail({ verify: true });
  return html`
    <${Table} title="Audit log segments" of=${trail} rows=${trail.data} empty="No segment has been sealed yet."
      columns=${[["Segment"], ["State", ({ State }) => STATES[State] ?? State, badge], ["Problem"]]} />`;
}

export default ({ query }) => html`
  <${Heading} title="Audit log">
    ${query.tab !== "integrity" && html`<${TimeRange} since=${query.since ?? ""} longer=${[...MONTH, ["", "All"]]} />`}
  <//>
  <${Tabs} names=${["entries", "integrity"]} chosen=${query.tab ?? "entries"} />
  <${query.tab === "integrity" ? Integrity : Entries} query=${query} />`;
