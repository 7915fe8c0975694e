// The Raft peers, their health, and the servers that wait for admission.

import { call, cli, part, usePolled } from "../api.js";
import { Heading, Problem, Tile, badge, bytes, code, html, nodeLink } from "../parts.js";
import { Table, inUnit } from "../table.js";
import { Action } from "../action.js";

const WAITING = [["Node"], ["ID", "ID", code], ["Address"], ["Waiting for", "WaitingFor"], ["Problem"]];
const room = inUnit("bytes", (free, { Size }) =>
  Size ? html`<span class=${free < Size / 10 ? "bad" : ""}>${bytes(free)} of ${bytes(Size)}</span>` : "–",
);
const SERVERS = [
  ["Server", "Node", nodeLink],
  ["Role", (server) => (server.Leader ? "leader" : server.Suffrage), badge],
  ["Health", ({ Healthy }) => (Healthy === undefined ? "unknown" : Healthy ? "healthy" : "unhealthy"), badge],
  ["Address"],
  ["Version"],
  ["Last contact", "LastContact"],
  ["Last index", "LastIndex"],
  ["Disk free", "Free", room],
];

const raft = (method, route, verb, { ID }) => ({
  key: `${verb} ${ID}`,
  run: () => call(method, `operator/raft/${route}?id=${part(ID)}`),
  command: cli(`operator raft ${verb}`, `-id=${ID}`),
});

const changes = (server) => html`
  ${
    server.Voter &&
    server.Healthy &&
    !server.Leader &&
    html`
    <${Action} label="Make leader" verb="Transfer leadership" object="to ${server.Node}"
      effect="Writes wait until it has taken over, which normally takes less than a second."
      ...${raft("POST", "transfer-leader", "transfer-leader", server)} />`
  }
  ${
    server.Healthy === false &&
    html`
    <${Action} label="Remove" object="the server ${server.Node}"
      effect="It no longer votes or counts toward the quorum. Stop it first if it still runs."
      ...${raft("DELETE", "peer", "remove-peer", server)} />`
  }`;

const admits = (server) => html`
  <${Action} label="Admit" object="the server ${server.Node} at ${server.Address}"
    effect="It receives all data and all secrets of the cluster, and becomes a voter."
    ...${raft("POST", "peer", "add-peer", server)} />`;

export default function Servers({ me }) {
  // Without a leader only the first of these answers, and that is when this view is needed most.
  const known = usePolled("operator/raft/configuration?stale", 2000);
  const led = usePolled("operator/raft/configuration", 2000);
  const state = usePolled("operator/autopilot/state", 2000);
  const disks = usePolled("internal/page/disks", 15_000).data;
  const health = state.error ? undefined : state.data;
  const rows = known.data?.Servers.map((one) => ({
    ...health?.Servers[one.ID],
    ...disks?.[one.ID],
    ...one,
    LastIndex: health?.Servers[one.ID]?.LastIndex,
  }));
  const leader = rows?.find((server) => server.Leader);
  const mayWrite = me.may("write", "operator");
  return html`
    <${Heading} title="Servers" />
    <${Problem} error=${!known.error && state.error} />
    ${
      rows &&
      html`
      <div class="tiles">
        <${Tile} label="Leader" value=${leader?.Node ?? "none"} />
        <${Tile} label="Term" value=${leader?.LastTerm} />
        <${Tile} label="Voters" value=${rows.filter((server) => server.Voter).length} />
        <${Tile} label="Failure tolerance" value=${health?.FailureTolerance} />
      </div>`
    }
    <${Table} title="Raft peers" of=${known} rows=${rows} columns=${SERVERS} actions=${mayWrite && changes}
      keyOf=${(server) => server.ID} />
    <${Table} title="Waiting for admission" of=${led} rows=${led.data?.Waiting} columns=${WAITING}
      actions=${mayWrite && admits} keyOf=${(server) => server.ID} empty="No servers are waiting." />`;
}
