// The callers that single hosts deny, whatever the intentions say.

import { withQuery } from "./address.js";
import { usePolled } from "./api.js";
import { html, nodeLink } from "./parts.js";
import { Table } from "./table.js";

const COLUMNS = [
  ["Source", "SourceName"],
  ["Destination", "DestinationName"],
  ["Node", "Node", nodeLink],
];

/** Show all host denies, or those of one call. */
export function HostDenies({ source, destination }) {
  const { data: found, error } = usePolled(withQuery("connect/host-denies", { source, destination }), 5000);
  if (error && !found && !error.needsLogin) {
    return html`<p class="note warn" role="status">Cannot check whether single hosts deny calls. ${error.message}</p>`;
  }
  if (!found?.Denies.length) return null;
  return html`
    <${Table} title="Host denies" rows=${found.Denies} columns=${COLUMNS} size=${10}>
      <p class="note warn">
        These nodes refuse these calls, whatever the intentions say.
        Root removes a deny on its node with <code>rostra intention unblock</code>.
        ${!found.IsComplete && " Other nodes may have more."}
      </p>
    <//>`;
}
