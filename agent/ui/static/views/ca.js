// The roots of the mesh, who holds which, and for whom a rotation waits.

import { withQuery } from "../address.js";
import { call, cli, usePolled } from "../api.js";
import { Card, Heading, Loaded, Tile, badge, hash, html, nodeLink, tags, time } from "../parts.js";
import { Table } from "../table.js";
import { Action } from "../action.js";

/** By the step of a rotation: what it means, and the steps that can follow. */
const STEPS = {
  "": ["No rotation is in progress. A new root starts signing only after every proxy trusts it.", "begin"],
  distributing: ["The new root is being distributed to all proxies. The old root still signs.", "pause", "rollback"],
  paused: ["The rotation is paused. The old root still signs.", "resume", "rollback"],
  renewing: ["The active root signs, and proxies are renewing their certificates.", "rollback"],
  retiring: [
    "All proxies use the active root. The previous root stays trusted until its last certificate expires.",
    "finish",
    "rollback",
    "begin",
  ],
};

/** The texts of each step's `Action`. */
const textsOf = ({ Step, MakesRoots }) => ({
  begin: {
    label: "Rotate root",
    object: "the root of the mesh CA",
    effect: MakesRoots
      ? "A new root is distributed to all proxies. Once all trust it, it signs, and every proxy renews its certificate."
      : "The provider's root is distributed, and then signs. If it is unchanged, only the intermediate is renewed.",
  },
  pause: { label: "Pause", object: "the rotation", effect: "The new root does not start signing until you resume." },
  resume: {
    label: "Resume",
    object: "the rotation",
    effect: "The new root starts signing as soon as all proxies trust it.",
  },
  rollback: {
    label: "Roll back",
    verb: "Roll back",
    object: "the rotation",
    effect: ["distributing", "paused"].includes(Step)
      ? "The new root is dropped. If it has started signing meanwhile, the previous root signs again."
      : "The previous root signs again at once, and every proxy renews its certificate.",
  },
  finish: {
    label: "Finish",
    object: "the rotation",
    effect:
      "The previous root is no longer trusted. Certificates that it has signed are refused, and you cannot roll back.",
  },
});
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
  const skips = ({ Node }) =>
    status.Forced.includes(Node)
      ? "skipped"
      : html`
    <${Action} label="Skip" key=${Node} object="the node ${Node}"
      effect="The rotation continues without it. Its connections fail until it has the new root."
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
      <div class="row">${
        mayWrite &&
        steps
          .filter((step) => step !== "rollback" || status.CanRollBack !== false)
          .map(
            (step) => html`
        <${Action} key=${step} noticeKey="rotation" ...${textsOf(status)[step]} ...${rotation(step)} />`,
          )
      }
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
