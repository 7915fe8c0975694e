// The roots of the mesh, who holds which, and for whom a rotation waits.

import { withQuery } from "../address.js";
import { call, cli, usePolled } from "../api.js";
import { Action, Card, Heading, Loaded, Tile, badge, hash, html, nodeLink, tags, time } from "../parts.js";
import { Table } from "../table.js";

/** By the step of a rotation: what it means, and the steps that can follow. */
const STEPS = {
  "": ["No rotation is in progress. A new root starts signing only after every proxy trusts it.", "begin"],
  distributing: ["The new root is being distributed to all proxies. The old root still signs.", "pause", "rollback"],
  paused: ["The rotation is paused. The old root still signs.", "resume", "rollback"],
  renewing: ["The new root signs, and proxies are renewing their certificates.", "rollback"],
  retiring: ["All proxies use the new root. The old root stays trusted until its last certificate expires.", "finish"],
};
const LABELS = { begin: "Rotate root", pause: "Pause", resume: "Resume", rollback: "Roll back", finish: "Finish" };
const roleName = (root) => (root?.Role === "former" ? "previous" : root?.Role);
const ROOTS = [
  ["Root", "ID", hash],
  ["Role", roleName, badge],
  ["Key"],
  ["Trusted until", "TrustedUntil", time],
  ["Intermediate expires", "IntermediateEnds", time],
];

const rotation = (step, force) => ({
  run: () => call("PUT", withQuery("connect/ca/rotation", { step, force })),
  command: cli("connect ca rotate", step !== "begin" && `-${step}`, force && `-force=${force}`),
});

function shown(status, mayWrite) {
  const [meaning, ...steps] = STEPS[status.Step] ?? [status.Step];
  const roleOf = (id) => `${roleName(status.Roots.find((root) => root.ID === id))} ${id.slice(0, 11)}`;
  const skips = ({ Node }) => status.Forced.includes(Node) ? "skipped" : html`
    <${Action} label="Skip" sure="Continue without ${Node}? Its connections fail until it has the new root."
      ...${rotation("resume", Node)} />`;
  return html`
    ${status.Alarms.map((alarm) => html`<p class="note warn">${alarm}</p>`)}
    <div class="tiles">
      <${Tile} label="Health" value=${status.Health} />
      <${Tile} label="Provider" value=${status.Provider === "consul" ? "built-in" : status.Provider} />
      <${Tile} label="Rotation" value=${status.Step || "none"} />
      <${Tile} label="Pending" value=${status.Stragglers.length + status.More} />
    </div>
    <${Card} title="Rotation"><div class="stack">
      <p>${meaning}</p>
      <div class="row">${mayWrite && steps.map((step) => html`
        <${Action} key=${step} label=${LABELS[step]} sure="${LABELS[step]}: this affects every proxy. Continue?"
          ...${rotation(step)} />`)}
      </div>
    </div><//>
    <${Table} title="Roots" rows=${status.Roots} columns=${ROOTS} />
    <${Table} title="Trust bundles" rows=${status.Bundles}
      columns=${[["Roots", (bundle) => bundle.Roots.map(roleOf), tags], ["Count"], ["Nodes", "Nodes", tags]]} />
    <${Table} title="Pending nodes" rows=${status.Stragglers}
      columns=${[["Node", "Node", nodeLink], ["Holder"], ["Reason", "Why"]]}
      actions=${mayWrite && status.Step === "distributing" && skips} empty="All nodes are up to date." />`;
}

export default function MeshCa({ me }) {
  const found = usePolled("connect/ca/status", 2000);
  return html`
    <${Heading} title="Mesh CA" />
    <${Loaded} of=${found}>${(status) => shown(status, me.may("write", "operator"))}<//>`;
}
