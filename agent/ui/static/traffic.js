// Flows of the ledger as all views show them. Where nothing was counted there is a word or a dash, never NaN.

import { amend, to, withQuery } from "./address.js";
import { usePolled } from "./api.js";
import { Field, badge, counted, html, number, serviceLink, sum, text } from "./parts.js";

const PERIODS = [["1m", "minute"], ["5m", "5 minutes"], ["1h", "hour"], ["24h", "24 hours"], ["14d", "14 days"]];

/** Every host is asked each time, so long periods are asked for less often. */
export function useFlows({ since = "5m", by = "source,destination", ...rest } = {}) {
  const everyMs = ["1m", "5m"].includes(since) ? 2000 : 15_000;
  const found = usePolled(withQuery("connect/flows", { since, by, ...rest }), everyMs);
  return { ...found, rows: found.data?.Flows };
}

export const rate = (each) => (each ? `${each < 0.1 ? "<0.1" : number(each)}/s` : "no traffic");
export const percent = (share) => (share == null ? "–" : `${Math.floor(share * 1000 + 1e-6) / 10}%`);
export const latency = (ms) => (ms == null ? "–" : ms < 1000 ? `${number(ms)}\u00a0ms` : `${number(ms / 1000)}\u00a0s`);
export const isFailing = (flow) => flow.Failed > flow.Requests / 100;
export const security = (flow) => (flow.Secured ? "mTLS" : "plain");
export const edgeAddress = ({ Source, Destination }, since) =>
  to("topology", { service: Destination, source: Source, destination: Destination, since });

export const ENDS = [["Source", "Source", serviceLink], ["Destination", "Destination", serviceLink]];
export const SIGNALS = [
  ["Rate", "Rate", rate],
  ["Success", "Success", (share, flow) => html`<span class=${isFailing(flow) ? "bad" : ""}>${percent(share)}</span>`],
  ["p50", "P50Ms", latency],
  ["p99", "P99Ms", latency],
  ["Denied", "Denied", (count) => (count ? html`<b class="bad">${number(count)}</b>` : text(""))],
  ["Secured", security, badge],
];

export const Period = ({ since }) => html`
  <${Field} label="Last" value=${since} options=${PERIODS} set=${(since) => amend({ since })} />`;

/** What an answer of the ledger lacks. */
export function Gaps({ of }) {
  const said = [
    of?.Silent?.length && `No answer from ${of.Silent.slice(0, 10).join(", ")}: what only they counted is missing.`,
    of?.Truncated && "Some flows are missing: a host has lost them, or one answer cannot hold them. Ask for less.",
    ...Object.entries(of?.Skew ?? {}).slice(0, 5).map(([node, s]) => `The clock of ${node} is off by ${number(s)} s.`),
  ];
  return said.filter(Boolean).map((one) => html`<p class="note warn">${one}</p>`);
}

/** A bar for each of the last 30 minutes. Its props choose the flows. */
export function Minutes(chosen) {
  const rows = useFlows({ ...chosen, since: "30m", by: "time" }).rows ?? [];
  const most = Math.max(1, ...rows.map((row) => row.Requests));
  const minuteOf = (at) => Math.floor(new Date(at) / 60_000);
  const last = Math.max(minuteOf(Date.now()), ...rows.map((row) => minuteOf(row.Time)));
  const bar = (row, count, tone) => html`
    <rect class=${tone} x=${29.1 - last + minuteOf(row.Time)} width="0.8" y=${1 - count / most} height=${count / most}>
      <title>${counted(row.Requests, "request")}, ${row.Failed} failed, ${row.Denied} denied</title>
    </rect>`;
  const total = counted(sum(rows, "Requests"), "request");
  return html`
    <figure class="minutes">
      <svg viewBox="0 0 30 1" preserveAspectRatio="none" role="img" aria-label="${total} in 30 minutes">
        ${rows.map((row) => [bar(row, row.Requests, ""), bar(row, row.Failed, "bad")])}
      </svg>
      <figcaption><span>30 minutes ago</span><span>${total}</span><span>now</span></figcaption>
    </figure>`;
}
