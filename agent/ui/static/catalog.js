// The health of all services. A server summarizes it, and is asked again as soon as a check changes.

import { useRef } from "./vendor/hooks.js";
import { useLive } from "./api.js";
import { badge, code, html, nodeLink, serviceLink, toned } from "./parts.js";
import { seesAll } from "./session.js";

const RANKS = { passing: 0, warning: 1, critical: 2 };
const worse = (a = "passing", b = "passing") => (RANKS[a] >= RANKS[b] ? a : b);
export const worst = (checks = []) => checks.map((check) => check.Status).reduce(worse, "passing");
export const worstFirst = (rows) => rows?.toSorted((a, b) => RANKS[b.Status] - RANKS[a.Status]);

/** A status that sums up several checks is not green if the token may be unable to read some of them. */
export const isPartial = (status) => status === "passing" && !seesAll("service", "node");
export const overall = (status) => (isPartial(status) ? toned("plain", "visible checks pass") : badge(status));

/** An agent reports a problem of a proxy as a passing check, so that the instance stays in the mesh. */
export const isProxyProblem = (check) => Boolean(check.CheckID?.startsWith("_envoy:"));

/** The true status of a check or an instance, and what keeps answers from following it. */
export function health(status, { GuardedStatus, FlapScore }) {
  const held = [GuardedStatus && "guarded", FlapScore && `flapping (score ${FlapScore})`].filter(Boolean);
  return html`${badge(GuardedStatus ?? status)}${held.map((word) => html` ${toned("warn", word)}`)}`;
}

export const CHECKS = [
  ["Status", "Status", (status, check) => (isProxyProblem(check) ? toned("warn", "problem") : health(status, check))],
  ["Service", "ServiceName", serviceLink],
  ["Node", "Node", nodeLink],
  ["Check", "Name"],
  ["Output", (check) => check.Output || check.Notes, code],
];

/** The answer at `path`, and the checks that do not pass. */
export function useHealth(path, parse) {
  const seen = useRef({}).current;
  function isDue() {
    const hasChanged = seen.before !== seen.now;
    seen.before = seen.now;
    return hasChanged;
  }
  const summary = useLive(path, { everyMs: 5000, parse, isDue });
  const problems = useLive("internal/page/problems");
  seen.now = problems.data;
  seen.before ??= problems.data;
  return [summary, problems];
}

const STATUSES = Object.keys(RANKS);
const parse = (answer) => JSON.parse(answer)
  .sort((a, b) => b[1] - a[1] || (a[0] < b[0] ? -1 : 1))
  .map(([Name, rank, Instances, Passing, Mesh, Tags]) => (
    { Name, Status: STATUSES[rank], Instances, Passing, Mesh, Tags }
  ));

/** The worst first. */
export const useServices = () => useHealth("internal/page/services", parse)[0];
