// One instance of a service, with its checks, its sidecar proxy and that proxy's upstreams.

import { to } from "../address.js";
import { part, useLive } from "../api.js";
import { health, overall, parseChecks, worst, worstFirst } from "../catalog.js";
import {
  Card,
  Facts,
  Heading,
  Loaded,
  code,
  hostPort,
  html,
  instanceLink,
  lines,
  link,
  nodeLink,
  pairs,
  serviceLink,
  text,
} from "../parts.js";
import { Refused, checkColumns, unlessRefused, useRefused } from "../refused.js";
import { seesAll } from "../session.js";
import { Table } from "../table.js";

const sameName = (a, b) => a?.toLowerCase() === b.toLowerCase();
const isProxyOf = (instance, { Kind, Proxy }) =>
  Kind === "connect-proxy" &&
  (Proxy.DestinationServiceID
    ? Proxy.DestinationServiceID === instance.ID
    : sameName(Proxy.DestinationServiceName, instance.Service));
const listed = (all) => (all?.length ? lines(all) : text(""));
const addressOf = (node, instance) => instance.SocketPath || hostPort(instance.Address || node.Address, instance.Port);

const upstreamColumns = (datacenter) => [
  [
    "Upstream",
    "DestinationName",
    (name, { DestinationType, DestinationPeer, Datacenter }) => {
      const isLocal = !DestinationPeer && (!Datacenter || Datacenter === datacenter);
      return isLocal && DestinationType !== "prepared_query" ? serviceLink(name) : text(name);
    },
  ],
  [
    "Local address",
    ({ LocalBindSocketPath, LocalBindAddress, LocalBindPort }) =>
      LocalBindSocketPath || (LocalBindPort ? hostPort(LocalBindAddress || "127.0.0.1", LocalBindPort) : ""),
    code,
  ],
  ["Site", (one) => (one.DestinationPeer ? `peer ${one.DestinationPeer}` : one.Datacenter || datacenter)],
  ["Type", (one) => (one.DestinationType || "service").replace("_", " ")],
];
const EXPOSED_PATHS = [
  ["Path", "Path", code],
  ["Listener port", (one) => String(one.ListenerPort ?? "")],
  ["Local port", (one) => String(one.LocalPathPort ?? "")],
  ["Protocol", (one) => one.Protocol ?? "http"],
];

/** The status of an instance, which includes the checks of its node. */
function healthOf(instance, checks, refused) {
  const own = checks.filter((check) => ["", instance.ID].includes(check.ServiceID));
  const GuardedStatus = own.find((check) => check.GuardedStatus)?.GuardedStatus;
  const shown = unlessRefused(refused, (one) => ["", instance.ID].includes(one.ServiceID), overall);
  return GuardedStatus ? health(worst(own), { GuardedStatus }) : shown(worst(own));
}

function ProxyFacts({ node, proxy, checks, refused }) {
  const { DestinationServiceName: name, DestinationServiceID: id, ...settings } = proxy.Proxy;
  const target =
    settings.LocalServiceSocketPath ||
    (settings.LocalServicePort && hostPort(settings.LocalServiceAddress || "127.0.0.1", settings.LocalServicePort));
  return html`<${Facts} of=${{
    ID: instanceLink(proxy.Service, node.Node, proxy.ID),
    Health: healthOf(proxy, checks, refused),
    Address: text(addressOf(node, proxy)),
    "Proxy for": id ? instanceLink(name, node.Node, id) : serviceLink(name),
    "Forwards to": text(target || ""),
    Mode: settings.Mode,
  }} />`;
}

function withoutProxy({ Kind, Service, Connect }) {
  if (Kind) return link(to("services", { name: Service, tab: "routing" }), "Show this gateway's routing");
  if (Connect?.Native) return "The application joins the mesh natively, without a proxy.";
  return seesAll("service") ? "This instance has no sidecar proxy." : "No sidecar proxy is visible to you.";
}

function Details({ node, instance, neighbors, checks, refused }) {
  const proxies = instance.Kind === "connect-proxy" ? [instance] : neighbors.filter((one) => isProxyOf(instance, one));
  const ids = ["", instance.ID, ...proxies.map((proxy) => proxy.ID)];
  const owner = ({ ServiceID }) => (ServiceID === instance.ID ? "instance" : ServiceID ? "proxy" : "node");
  const exposed = proxies.flatMap((proxy) => proxy.Proxy.Expose?.Paths ?? []);
  const tagged = Object.entries(instance.TaggedAddresses ?? {}).map(
    ([tag, { Address, Port }]) => `${tag}: ${hostPort(Address, Port)}`,
  );
  return html`
    <div class="beside even">
      <${Card} title="Instance"><${Facts} of=${{
        Health: healthOf(instance, checks, refused),
        Node: nodeLink(node.Node),
        Kind: instance.Kind,
        Address: lines([addressOf(node, instance), ...tagged]),
        Ports: instance.Ports && listed(instance.Ports.map((one) => `${one.Name}: ${one.Port}`)),
        Tags: listed(instance.Tags),
        Meta: listed(pairs(instance.Meta)),
      }} /><//>
      <${Card} title="Proxy">
        ${proxies.map((proxy) => html`<${ProxyFacts} ...${{ node, proxy, checks, refused }} />`)}
        ${!proxies.length && html`<p class="empty">${withoutProxy(instance)}</p>`}
      <//>
    </div>
    <${Table} title="Checks" rows=${worstFirst(checks.filter((check) => ids.includes(check.ServiceID)))}
      columns=${checkColumns(refused).toSpliced(1, 2, ["Applies to", owner])} empty="No checks found." />
    ${
      proxies.length > 0 &&
      html`
      <${Table} title="Upstreams" rows=${proxies.flatMap((proxy) => proxy.Proxy.Upstreams ?? [])}
        columns=${upstreamColumns(node.Datacenter)} empty="The proxy's registration lists no upstreams." />`
    }
    ${exposed.length > 0 && html`<${Table} title="Exposed paths" rows=${exposed} columns=${EXPOSED_PATHS} />`}`;
}

export function Instance({ name, node, id }) {
  const catalog = useLive(`catalog/node/${part(node)}`);
  const nodeChecks = useLive(`health/node/${part(node)}`, { parse: parseChecks });
  const ids = ["", id, `${id}-sidecar-proxy`];
  const refused = useRefused().data?.filter((one) => sameName(one.Node, node) && ids.includes(one.ServiceID));
  function shown(found, checks) {
    const neighbors = Object.values(found?.Services ?? {});
    const instance = neighbors.find((one) => one.ID === id && sameName(one.Service, name));
    if (instance) return html`<${Details} node=${found.Node} ...${{ instance, neighbors, checks, refused }} />`;
    const orHidden = seesAll("service", "node") ? "" : ", or you may not read it";
    return html`
      <p class="note" role="status">This instance is not registered on the node ${nodeLink(node)}${orHidden}.</p>`;
  }
  return html`
    <${Heading} title=${id} above=${html`${link(to("services"), "Services")} / ${serviceLink(name)}`}>
      <a class="button" href=${to("topology", { service: name })}>Topology</a>
      <a class="button" href=${to("services", { name, tab: "history" })}>History</a>
    <//>
    <${Refused} rows=${refused} />
    <${Loaded} of=${[catalog, nodeChecks]}>${shown}<//>`;
}
