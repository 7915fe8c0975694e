// The time range of a page: `since` and `until` in the URL. Each is a duration before now, or an RFC 3339 time.

import { useState } from "./vendor/hooks.js";
import { asked, go, here } from "./address.js";
import { Field, html } from "./parts.js";

const PERIODS = [
  ["1m", "Last minute"],
  ["5m", "Last 5 minutes"],
  ["30m", "Last 30 minutes"],
  ["1h", "Last hour"],
  ["6h", "Last 6 hours"],
  ["24h", "Last 24 hours"],
  ["7d", "Last 7 days"],
  ["14d", "Last 14 days"],
];
export const MONTH = [["30d", "Last 30 days"]];
const UNITS_MS = { s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 };

export const sinceOr = (usual) => asked().since ?? usual;

/** A time without a zone is in the reader's zone. An invalid one is now. */
function dateOf(text) {
  const [, count, unit] = /^(\d+)([smhd])$/.exec(text) ?? [];
  const date = new Date(unit ? Date.now() - count * UNITS_MS[unit] : text);
  return date.toJSON() ? date : new Date();
}

const forInput = (text) => dateOf(text).toLocaleString("sv").slice(0, 16).replace(" ", "T");
const choose = (since, until) => go(here({ since, until, range: "", past: "" }));
const chooseTimes = (...ends) => choose(...ends.map((end) => dateOf(forInput(end)).toJSON()));

function Times({ since, until }) {
  const [from, setFrom] = useState(forInput(since));
  const [to, setTo] = useState(forInput(until));
  function apply(event) {
    event.preventDefault();
    chooseTimes(from, to);
  }
  return html`
    <form class="row" onSubmit=${apply}>
      <${Field} label="From" type="datetime-local" required value=${from} set=${setFrom} />
      <${Field} label="To" type="datetime-local" required min=${from} value=${to} set=${setTo} />
      <small>${Intl.DateTimeFormat().resolvedOptions().timeZone}</small>
      <button>Apply</button>
    </form>`;
}

/** `longer`: further choices, for a page that is not limited by the retention of flows. */
export function TimeRange({ since, longer = [] }) {
  const { until } = asked();
  const periods = [...PERIODS, ...longer];
  const isCustom = Boolean(until) || !periods.some(([one]) => one === since);
  const set = (chosen) => (chosen === "custom" ? chooseTimes(since || "1h", Date.now() + UNITS_MS.m) : choose(chosen));
  return html`
    <${Field} label="Time range" value=${isCustom ? "custom" : since} options=${[...periods, ["custom", "Custom"]]}
      set=${set} />
    ${isCustom && html`<${Times} key=${[since, until].join()} since=${since} until=${until} />`}`;
}
