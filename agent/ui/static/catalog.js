// The health of all services. A server summarizes it, and is asked again as soon as a check changes.

import { useRef } from "./vendor/hooks.js";
import { useLive } from "./api.js";
import { badge, code, html, nodeLink, serviceLink, toned } from "./parts.js";
import { seesAll } from "./session.js";

const RANKS = { passing: 0, maintenance: 1, warning: 2, critical: 3 };
const worse = (a = "passing", b = "passing") => (RANKS[a] >= RANKS[b] ? a : b);
export const worst = (checks = []) => checks.map((check) => check.Status).reduce(worse, "passing");
export const worstFirst = (rows, field = "Status") => rows?.toSorted((a, b) => RANKS[b[field]] - RANKS[a[field]]);

export const isMaintenance = (check) => /^_(node_maintenance$|service_maintenance:)/.test(check.CheckID);

/** Failures of a node or instance in maintenance mode, and of its sidecar, are planned. `Actual` keeps their status. */
export function withMaintenance(checks) {
  const planned = new Set(checks.filter(isMaintenance).map((check) => `${check.Node}\n${check.ServiceID}`));
  const isPlanned = ({ Node, ServiceID, Status }) =>
    Status !== "passing" &&
    ["", ServiceID, ServiceID.replace(/-sidecar-proxy$/, "")].some((id) => planned.has(`${Node}\n${id}`));
  const marked = (check) => ({ ...check, Status: "maintenance", Actual: !isMaintenance(check) && check.Status });
  return planned.size ? checks.map((check) => (isPlanned(check) ? marked(check) : check)) : checks;
}

export const parseChecks = (answer) => withMaintenance(JSON.parse(answer));
export const useProblems = () => useLive("internal/page/problems", { parse: parseChecks });

/** A status that sums up several checks is not green if the token may be unable to read some of them. */
export const isPartial = (status) => status === "passing" && !seesAll("service", "node");
export const overall = (status) => (isPartial(status) ? toned("plain", "visible checks pass") : badge(status));

/** An agent reports a problem of a proxy as a passing check, so that the instance stays in the mesh. */
export const isProxyProblem = (check) => Boolean(check.CheckID?.startsWith("_envoy:"));

/** The true status of a check or an instance, and what keeps answers from following it. */
export function health(status, { GuardedStatus, FlapScore, Actual }) {
  if (Actual) return html`${badge(status)} ${toned("plain", Actual)}`;
  const held = [GuardedStatus && "guarded", FlapScore && `flapping (score ${FlapScore})`].filter(Boolean);
  return html`${badge(GuardedStatus ?? status)}${held.map((word) => html` ${toned("warn", word)}`)}`;
}

export const CHECKS = [
  ["Status", "Status", (status, check) => (isProxyProblem(check) ? toned("warn", "problem") : health(status, check))],
  ["Service", "ServiceName", serviceLink],
  ["Node", "Node", nodeLink],
  ["Check", (check) => check.Name || check.CheckID],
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
  const problems = useProblems();
  seen.now = problems.data;
  seen.before ??= problems.data;
  return [summary, problems];
}

const summary = ([Name, rank, Instances, Passing, Mesh, Tags, Maintenance = 0, Sources = []]) => {
  const Status = [Maintenance ? "maintenance" : "passing", "warning", "critical"][rank];
  return { Name, Status, Instances, Passing, Mesh, Tags, Maintenance, Sources };
};
const parse = (answer) =>
  JSON.parse(answer)
    .map(summary)
    .sort((a, b) => RANKS[b.Status] - RANKS[a.Status] || (a.Name < b.Name ? -1 : 1));

/** The worst first. */
export const useServices = () => useHealth("internal/page/services?details", parse)[0];
