// The lock sessions of a node, which an operator can invalidate.

import { call, cli, part, useAsked, useLive } from "../api.js";
import { code, cut, html, tags } from "../parts.js";
import { me } from "../session.js";
import { Table } from "../table.js";
import { Action } from "../action.js";

const checksOf = ({ Checks, NodeChecks, ServiceChecks }) => [
  ...new Set([Checks, NodeChecks, ServiceChecks?.map((check) => check.ID)].flatMap((ids) => ids ?? [])),
];
const COLUMNS = [
  ["Name"],
  ["ID", "ID", code],
  ["Create index", "CreateIndex", String],
  ["TTL"],
  ["Lock delay", (session) => `${session.LockDelay / 1e9}s`],
  ["Behavior"],
  ["Checks", checksOf, tags],
];

function invalidate({ ID, Name, Node, Behavior, LockDelay }) {
  const locks = Behavior === "delete" ? "The keys that it has locked are deleted." : "Its locks are released.";
  const delay = LockDelay
    ? ` No other session can take them for at least ${LockDelay / 1e9} s; a key's page shows the time left.`
    : "";
  return html`
    <${Action} key=${ID} label="Invalidate" object="the session ${Name ? `"${cut(Name, 80)}" (${ID})` : ID} on ${Node}"
      effect="${locks}${delay} Its program is not stopped."
      run=${() => call("PUT", `session/destroy/${part(ID)}`)} command=${cli("session destroy", ID)} />`;
}

export function LockSessions({ node }) {
  const sessions = useLive(`session/node/${part(node)}`);
  // Without the permission, the list is empty instead of refused.
  const question = [{ Resource: "session", Segment: node, Access: "read" }];
  const access = useAsked(me.hasAcls && "internal/acl/authorize", question);
  const isReadable = !me.hasAcls || sessions.data?.length > 0 || access.data?.[0].Allow;
  const empty = isReadable
    ? "This node has no lock sessions."
    : "You need session:read on this node to see its lock sessions.";
  return html`
    <${Table} title="Lock sessions" of=${isReadable ? sessions : [sessions, access]} rows=${sessions.data}
      columns=${COLUMNS} actions=${invalidate} keyOf=${(session) => session.ID} empty=${empty} />`;
}
