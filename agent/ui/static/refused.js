// Instances and nodes whose registration or updates the servers refuse. A row without a ServiceID is about a node.

import { withQuery } from "./address.js";
import { usePolled } from "./api.js";
import { CHECKS } from "./catalog.js";
import { html, nodeLink, serviceLink, toned } from "./parts.js";
import { Table } from "./table.js";

const STATES = new Map([
  ["absent", "It is not in the catalog."],
  ["outdated", "The catalog shows its last accepted registration and health."],
  ["withdrawn", "Its node has taken it out of service, and it cannot return until its updates are accepted."],
]);

const stateBadge = (state) => toned(state === "outdated" ? "warn" : "bad", state || "refused");

const COLUMNS = [
  ["Service", "ServiceName", serviceLink],
  ["Instance", (row) => row.ServiceID || "(the node)"],
  ["Node", "Node", nodeLink],
  ["State", "State", stateBadge],
  ["Reason"],
];

export const useRefused = (name) => usePolled(withQuery("internal/refused-registrations", { name }), 5000);

const isSame = (a, b) => a.toLowerCase() === b.toLowerCase();

/** Each of these tells whether a refusal concerns a row. Instances and services depend on their sidecars. */
export const ofService = (one, { Name }) => isSame(one.ServiceName.replace(/-sidecar-proxy$/, ""), Name);
export const ofInstance = (one, { Node, ID }) =>
  isSame(one.Node, Node) && [ID, `${ID}-sidecar-proxy`].includes(one.ServiceID);
const ofCheck = (one, { Node, ServiceID, CheckID }) =>
  isSame(one.Node, Node) && one.ServiceID === ServiceID && CheckID !== "serfHealth";

/** Wrap the renderer of a status, so that it shows no "passing" for a row that one of the refusals `concerns`. */
export const unlessRefused = (refusals, concerns, render) => (status, row) => {
  const refusal = status === "passing" && refusals?.find((one) => concerns(one, row));
  if (!refusal) return render(status, row);
  return toned("warn", refusal.State === "absent" ? "incomplete" : "outdated");
};

/** Return the columns of a table of checks, with `unlessRefused` applied to the status. */
export const checkColumns = (refusals) =>
  CHECKS.with(0, CHECKS[0].with(2, unlessRefused(refusals, ofCheck, CHECKS[0][2])));

export function Refused({ rows }) {
  if (!rows?.length) return null;
  const meanings = [...STATES].filter(([state]) => rows.some((row) => row.State === state));
  return html`
    <${Table} title="Refused registrations" rows=${rows} columns=${COLUMNS} size=${10}>
      <p class="note bad">
        ${meanings.map(([state, meaning]) => html`<b>${state}:</b> ${meaning}<br />`)}
        For the remedy, run <code>rostra doctor</code> on the node.
      </p>
    <//>`;
}
