// Translates the URLs of Consul's UI, such as /ui/dc1/services/api/instances, so that bookmarks and runbooks work.

import { to } from "./address.js";

function decoded(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

function service([name, tab], query) {
  if (!name) return to("services", { services: query.get("filter") });
  if (tab === "topology") return to("topology", { service: name });
  if (tab === "intentions") return to("intentions", { intentions: name });
  const isGateway = ["upstreams", "services"].includes(tab);
  return to("services", { name, tab: (tab === "routing" || isGateway) && "routing" });
}

/** A folder ends with a slash, a key with /edit. */
function keys(steps) {
  const path = steps.slice(0, -1).join("/");
  if (steps.at(-1) === "edit" && path) return to("kv", { key: path });
  if (steps.at(-1) === "create") return to("kv", { folder: path && `${path}/`, new: true });
  const folder = steps.join("/");
  return to("kv", { folder: folder && !folder.endsWith("/") ? `${folder}/` : folder });
}

/** An intention is named by its ID, or by source and destination, each with its partition and namespace. */
function intention([id = ""]) {
  const parts = id.split(":");
  if (parts.length < 2) return to("intentions", id === "create" ? { new: true } : { id });
  return to("intentions", { source: parts[parts.length / 2 - 1], destination: parts.at(-1) });
}

const SECTIONS = new Map([
  ["overview", ([tab]) => to(tab === "server-status" ? "servers" : "overview")],
  ["services", service],
  ["nodes", ([name]) => to("nodes", { name })],
  ["kv", keys],
  ["intentions", intention],
  ["acls", ([tab, id]) => to("acl", { tab, id: id === "create" ? "new" : id })],
  ["routing-config", ([name]) => to("services", { name, tab: "routing" })],
]);

/** Returns {datacenter, address}, or undefined if the URL is not one of Consul's. */
export function fromConsul({ pathname, search }) {
  const segments = pathname.replace(/^\/ui\/([_~][^/]+\/)*/, "").split("/").map(decoded);
  const [datacenter, section, ...rest] = segments;
  const address = SECTIONS.get(section)?.(rest, new URLSearchParams(search));
  return address && { datacenter, address };
}
