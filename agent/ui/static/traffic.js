// Flows as all views show them. If nothing was counted, there is a word or a dash, never NaN.

import { asked, to, withQuery } from "./address.js";
import { usePolled } from "./api.js";
import { badge, html, number, serviceLink, text, time } from "./parts.js";
import { inUnit } from "./table.js";

/** The error rate above which a flow is marked. */
const ERRORS_MAX = 0.01;

/**
 * With `since`, the flows of the page's time range; otherwise those of the last five minutes.
 * Every host is asked each time, so long periods are asked for less often.
 */
export function useFlows({ since, by = "source,destination", isWanted = true, ...rest } = {}) {
  const range = since ? { since, until: asked().until } : { since: "5m" };
  const everyMs = ["1m", "5m"].includes(range.since) ? 2000 : 15_000;
  const found = usePolled(isWanted && withQuery("connect/flows", { ...range, by, ...rest }), everyMs);
  return { ...found, rows: found.data?.Flows };
}

export const rate = inUnit("per second", (each) => (each ? `${each < 0.1 ? "<0.1" : number(each)}/s` : "no traffic"));
export const rateOr = (idle) => inUnit(rate.unit, (each, row) => (each ? rate(each) : idle(row)));
export const percent = inUnit("0 to 1", (share) =>
  share == null ? "–" : share > 0 && share < 0.001 ? "<0.1%" : `${number(100 * share)}%`,
);
export const latency = inUnit("ms", (ms) =>
  ms == null ? "–" : ms < 1000 ? `${number(ms)}\u00a0ms` : `${number(ms / 1000)}\u00a0s`,
);
/** The share of failures among the requests that were not denied. */
export const errorShare = (flow) => (flow?.Success == null ? null : 1 - flow.Success);
export const isFailing = (flow) => errorShare(flow) > ERRORS_MAX;
export const errors = inUnit(
  percent.unit,
  (share) => html`<span class=${share > ERRORS_MAX ? "bad" : ""}>${percent(share)}</span>`,
);
export const security = (flow) => (flow.Secured ? "mTLS" : "plaintext");
export const edgeAddress = ({ Source, Destination, Method, Route }, since) =>
  to("topology", {
    service: Destination,
    source: Source,
    destination: Destination,
    method: Method,
    route: Route,
    since,
  });

const badCount = (count) => (count ? html`<b class="bad">${number(count)}</b>` : text(""));
export const ENDS = [
  ["Source", "Source", serviceLink],
  ["Destination", "Destination", serviceLink],
];
export const SIGNALS = [
  ["Rate", "Rate", rate],
  ["Errors", errorShare, errors],
  ["p50", "P50Ms", latency],
  ["p99", "P99Ms", latency],
  ["Denied", "Denied", badCount],
  ["Security", security, badge],
];

/** Responses that ended early, and requests that may have run more than once. */
export const MARKS = [
  ["Cut", "Cut", badCount],
  ["Repeated", "Repeated", badCount],
];

/** Warnings about what a response of the flow log lacks. */
export function Gaps({ of }) {
  const said = [
    asked().until &&
      of?.Interval > 60 &&
      html`
      This time range is rounded to whole ${of.Interval > 3600 ? "days" : "hours"}:
      ${" "}traffic is counted from ${time(of.Since)} to ${time(Date.parse(of.Since) + 1000 * of.Seconds)}.`,
    of?.Silent?.length && `No response from ${of.Silent.slice(0, 10).join(", ")}. Traffic may be missing.`,
    of?.Truncated && "Some flows are missing: a host dropped them, or the response is too large. Narrow the query.",
    ...Object.entries(of?.Skew ?? {})
      .slice(0, 5)
      .map(([node, s]) => `The clock of ${node} is off by ${number(s)} s.`),
  ];
  return said.filter(Boolean).map((one) => html`<p class="note warn">${one}</p>`);
}
