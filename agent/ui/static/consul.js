// Translates the URLs of Consul's UI, such as /ui/dc1/services/api/instances, so that bookmarks and runbooks work.

import { to } from "./address.js";

function decoded(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

/** Whether the rest of a path is empty, or one of these tabs. */
const isTab = (rest, ...tabs) => ["", ...tabs].includes(rest.join("/"));

/** The slashes of an ID need not be escaped. */
function instance(name, [node, ...rest]) {
  const tabs = ["health-checks", "upstreams", "exposed-paths", "addresses", "metadata"];
  const id = (rest.length > 1 && tabs.includes(rest.at(-1)) ? rest.slice(0, -1) : rest).join("/");
  return id && to("services", { name, node, id });
}

function service([name, ...rest], query) {
  const [tab, ...below] = rest;
  if (!name) return to("services", { services: query.get("filter") });
  if (isTab(rest, "instances", "tags")) return to("services", { name });
  if (isTab(rest, "routing", "upstreams", "services")) return to("services", { name, tab: "routing" });
  if (isTab(rest, "topology")) return to("topology", { service: name });
  if (tab === "intentions") return below.length ? intention(below) : to("intentions", { service: name });
  return tab === "instances" && instance(name, below);
}

function node([name, ...rest]) {
  if (isTab(rest, "health-checks", "service-instances", "round-trip-time", "metadata")) return to("nodes", { name });
  return isTab(rest, "lock-sessions") && to("nodes", { name, tab: "lock-sessions" });
}

function acls([tab, id, ...rest]) {
  if (tab === "auth-methods") return isTab(rest, "auth-method", "binding-rules") && to("acl", { tab, id });
  const isKnown = isTab([tab, ...rest], "tokens", "policies", "roles");
  return isKnown && to("acl", { tab, id: id === "create" ? "new" : id });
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
function intention([id = "", ...rest]) {
  if (rest.length) return undefined;
  const parts = id.split(":");
  if (parts.length < 2) return to("intentions", id === "create" ? { new: true } : { id });
  return to("intentions", { source: parts[parts.length / 2 - 1], destination: parts.at(-1) });
}

const overview = (rest) =>
  isTab(rest, "catalog-health") ? to("overview") : isTab(rest, "server-status") && to("servers");

const SECTIONS = new Map([
  ["overview", overview],
  ["services", service],
  ["nodes", node],
  ["kv", keys],
  ["intentions", intention],
  ["acls", acls],
  ["routing-config", ([name, ...rest]) => name && !rest.length && to("services", { name, tab: "routing" })],
]);

/** Returns {datacenter, address}, or undefined if the URL is not one of Consul's. */
export function fromConsul({ pathname, search }) {
  const segments = pathname
    .replace(/^\/ui\/([_~][^/]+\/)*/, "")
    .split("/")
    .map(decoded);
  const [datacenter, section, ...rest] = segments;
  if (section !== "kv" && rest.at(-1) === "") rest.pop();
  const address = SECTIONS.get(section)?.(rest, new URLSearchParams(search));
  return address ? { datacenter, address } : undefined;
}
