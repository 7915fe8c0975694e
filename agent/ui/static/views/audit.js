// Who has written what. A server starts a process for each question, so this view asks only when it is told to.

import { useState } from "../vendor/hooks.js";
import { amend, withQuery } from "../address.js";
import { refresh, useLive, usePolled } from "../api.js";
import { Field, Heading, Tabs, badge, html, tags, time } from "../parts.js";
import { Table } from "../table.js";

/** The newest first, and without the signed end. */
const parse = (answer) => answer.trim().split("\n").map((line) => JSON.parse(line)).slice(0, -1).reverse();
const useTrail = (question) => useLive(withQuery("operator/audit", question), { everyMs: Infinity, parse });

function Entries({ query: { actor, kind, on, limit = "200" }, me }) {
  const [form, setForm] = useState({ actor, kind, on, limit });
  const bound = (name) => ({ value: form[name], set: (value) => setForm({ ...form, [name]: value }) });
  const trail = useTrail({ actor, kind, name: on, limit });
  const tokens = usePolled(me.self && me.may("read", "acl") && "acl/tokens", Infinity).data;
  const names = new Map(tokens?.map((token) => [token.AccessorID, token.Description]));
  const columns = [
    ["When", "At", time],
    ["Index"],
    ["Kind"],
    ["On", "On", tags],
    ["Actor"],
    ["Token", (line) => names.get(line.Actor.match(/[\da-f-]{36}/)?.[0])],
    ["From", "Source"],
  ];
  function search(event) {
    event.preventDefault();
    const before = location.search;
    amend(form);
    if (location.search === before) refresh();
  }
  return html`
    <form class="fields" onSubmit=${search}>
      <${Field} label="Actor" placeholder="accessor or node" ...${bound("actor")} />
      <${Field} label="Kind" placeholder="such as kv" ...${bound("kind")} />
      <${Field} label="On" placeholder="part of a name" ...${bound("on")} />
      <${Field} label="The last" options=${["200", "1000", "10000"]} ...${bound("limit")} />
      <button class="primary">Search</button>
    </form>
    <${Table} title="Entries" of=${trail} rows=${trail.data} columns=${columns} empty="No entry fits." />`;
}

function Integrity() {
  const trail = useTrail({ verify: true });
  return html`
    <${Table} title="Kept parts of the log" of=${trail} rows=${trail.data} empty="No part has been sealed yet."
      columns=${[["Segment"], ["State", "State", badge], ["Problem"]]} />`;
}

export default ({ query, me }) => html`
  <${Heading} title="Audit" />
  <${Tabs} names=${["entries", "integrity"]} chosen=${query.tab ?? "entries"} />
  <${query.tab === "integrity" ? Integrity : Entries} query=${query} me=${me} />`;
