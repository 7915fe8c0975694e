// The flows of the linked datacenters, under the names that the shown datacenter has for their services.

import { useEffect, useMemo, useState } from "./vendor/hooks.js";
import { asked, site, withQuery } from "./address.js";
import { nameOf, sourceOf } from "./decisions.js";
import { cut, html } from "./parts.js";
import { inSite, sites } from "./sites.js";
import { Gaps, useFlows } from "./traffic.js";

export const shownSite = () => site || sites.local;

function renamed(name, datacenter) {
  const { Peer = datacenter, Name } = sourceOf(name);
  if (Peer === shownSite()) return Name;
  // Each datacenter chooses the names of its own peers.
  return nameOf({ Peer: sites.names.includes(Peer) ? Peer : `${Peer} of ${datacenter}`, Name });
}

function SiteFlows({ dc, since, report }) {
  const { data, error } = useFlows({ dc, since });
  useEffect(
    () =>
      report(
        error
          ? []
          : (data?.Flows ?? []).map((flow) => ({
              ...flow,
              Source: renamed(flow.Source, dc),
              Destination: renamed(flow.Destination, dc),
              address: withQuery(inSite(dc, "topology"), {
                source: flow.Source,
                destination: flow.Destination,
                since,
                until: asked().until,
              }),
            })),
      ),
    // eslint-disable-next-line react-hooks/exhaustive-deps -- reporting renders the parent, which passes a new `report`
    [data, error],
  );
  if (error) return html`<p class="note warn">The traffic of ${dc} is missing: ${cut(error.message, 300)}</p>`;
  return html`
    ${data?.FilteredByACLs && html`<p class="note warn">The traffic of ${dc} is filtered by ACLs.</p>`}
    <${Gaps} of=${data} />`;
}

/** Returns `own` with the other datacenters' flows, and the elements that load them and show their warnings. */
export function useAllSites(own, { isWanted, since, service }) {
  const [found, setFound] = useState(new Map());
  const others = isWanted ? (sites.names ?? []).filter((name) => name !== shownSite()) : [];
  const rows = useMemo(() => {
    if (!own || !others.length) return own;
    const ends = (flow) => [flow.Source, flow.Destination].map((name) => name.toLowerCase());
    const theirs = [...found.values()].flat().filter((flow) => !service || ends(flow).includes(service.toLowerCase()));
    // Both sites count a call between them.
    return [...Map.groupBy([...own, ...theirs], (flow) => ends(flow).join("\n")).values()].map(([first]) => first);
  }, [own, found, others.length, service]);
  const report = (dc) => (flows) => setFound((last) => new Map(last).set(dc, flows));
  return [rows, others.map((dc) => html`<${SiteFlows} key=${dc} dc=${dc} since=${since} report=${report(dc)} />`)];
}
