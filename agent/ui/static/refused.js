// Service instances that an agent has, but that the servers refuse to register. They are not in the catalog.

import { withQuery } from "./address.js";
import { usePolled } from "./api.js";
import { html, nodeLink, serviceLink } from "./parts.js";
import { Table } from "./table.js";

const COLUMNS = [
  ["Service", "ServiceName", serviceLink], ["Instance", "ServiceID"], ["Node", "Node", nodeLink], ["Reason"],
];

export const useRefused = (name) => usePolled(withQuery("internal/refused-registrations", { name }), 5000);

export function Refused({ rows }) {
  if (!rows?.length) return null;
  const lacksPermission = rows.some((row) => /service:write|ACL not found/.test(row.Reason));
  return html`
    <${Table} title="Refused registrations" rows=${rows} columns=${COLUMNS} size=${10}>
      <p class="note bad">These instances are not in the catalog.${lacksPermission && html`
        ${" "}To give a service a token, run <code>rostra services register -create-token FILE</code> on its node.`}
      </p>
    <//>`;
}
