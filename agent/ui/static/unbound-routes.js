// The routes that serve no traffic on a gateway that they name.

import { usePolled } from "./api.js";
import { to } from "./address.js";
import { html, link } from "./parts.js";
import { Table } from "./table.js";

const EVERY_MS = 15_000;
const COLUMNS = [
  ["Route", "Entry", (entry) => link(to("config", { entry }), entry)],
  ["Gateway", (one) => one.Resource?.Name],
  ["Reason"],
  ["Message"],
];

export function UnboundRoutes() {
  const found = [usePolled("config/http-route", EVERY_MS), usePolled("config/tcp-route", EVERY_MS)];
  const rows = found
    .flatMap(({ data }) => data ?? [])
    .flatMap(({ Kind, Name, Status }) =>
      (Status?.Conditions ?? [])
        .filter((one) => one.Status !== "True")
        .map((one) => ({ ...one, Entry: `${Kind}/${Name}` })),
    );
  return (
    rows.length > 0 &&
    html`<${Table} title="Routes with problems" of=${found} rows=${rows} columns=${COLUMNS} size=${10} />`
  );
}
