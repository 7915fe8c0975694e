// What refuses traffic anywhere in the datacenter, and the other problems of proxies.

import { usePolled } from "./api.js";
import { html, nodeLink, number, serviceLink, toned, withCode } from "./parts.js";
import { Table } from "./table.js";

const COLUMNS = [
  ["Effect", "Effect", (effect, { Status }) => toned(Status === "warning" ? "warn" : "bad", effect)],
  ["Service", "ServiceName", serviceLink],
  ["Instance", (row) => row.ServiceID || "(the node)"],
  ["Node", "Node", nodeLink],
  ["Problem", "Problem", withCode],
  ["Remedy", "Remedy", withCode],
];

const isFailedServer = (row) => row.Effect === "is a failed server";

/** The report, with its failed servers moved to `servers`, as rows of conditions. */
export function useRefusedTraffic() {
  const { data } = usePolled("internal/refused-traffic", 5000);
  if (!data) return data;
  const servers = data.Problems.filter(isFailedServer).map((row) => ({ ...row, Process: "server", Part: "process" }));
  const Problems = data.Problems.filter((row) => !isFailedServer(row));
  return { ...data, Problems, Refusals: data.Refusals - servers.length, servers };
}

export function RefusedTraffic({ found }) {
  if (!found?.Problems.length) return null;
  const { Problems, Refusals, Warnings } = found;
  const omitted = Refusals + Warnings - Problems.length;
  return html`
    <${Table} title=${Refusals ? "Refused traffic" : "Problems of proxies"} rows=${Problems} columns=${COLUMNS}
      size=${10}>
      ${omitted > 0 && html`<p class="note warn">${number(omitted)} more are not listed.</p>`}
    <//>`;
}
