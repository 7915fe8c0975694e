// The datacenters that this agent can reach: the switch between them, and notes about the one that is shown.

import { useEffect } from "./vendor/hooks.js";
import { site, withQuery } from "./address.js";
import { call, refresh, usePolled } from "./api.js";
import { Field, Heading, cut, html } from "./parts.js";
import { loadPage } from "./drafts.js";

/** `local` is the agent's own datacenter. `names` lists all that can be chosen, once they are known. */
export const sites = { local: undefined, names: undefined, hasLinks: false };

export const isRemote = () => Boolean(site) && site !== sites.local;

function setSites(names) {
  Object.assign(sites, { local: names[0], names });
  sites.hasLinks ||= names.length > 1;
}

export const findSites = () =>
  call("GET", "catalog/datacenters")
    .catch(() => [])
    .then(setSites);

/** Keeps `sites` current after `findSites`, and renders the calling component again when they change. */
export function useCurrentSites() {
  const { data } = usePolled(sites.names && "catalog/datacenters", 10_000);
  if (data) setSites(data);
}

/** A link that waits to be accepted is not a datacenter yet, but operators need its status. */
export async function findLinks() {
  if ((await call("GET", "links").catch(() => null))?.length) sites.hasLinks = true;
}

/** The URL of a view in a datacenter. It has no other parameters, because they name objects of the current site. */
export const inSite = (name, view) => withQuery(`/ui/${view}`, { dc: name !== sites.local && name });

export function SiteSwitch({ view }) {
  const names = [...new Set([...(sites.names ?? []), site].filter(Boolean))];
  if (names.length < 2) return null;
  const choose = (name) => loadPage(inSite(name, view && view !== "login" ? view : "overview"), { replace: false });
  return html`<${Field} label="Datacenter" value=${site || sites.local} options=${names.sort()} set=${choose} />`;
}

/** Warns while the remote site does not respond. A blocking query would not notice that, so this polls. */
export function Unreachable({ view, me }) {
  const { error } = usePolled("status/leader", 2000);
  const isDown = Boolean(error);
  useEffect(() => void (isDown && refresh()), [isDown]);
  if (!isDown) return null;
  return html`
    <p class="note bad" role="alert">
      <b>Cannot reach the datacenter ${cut(site, 64)}.</b> ${cut(error.message, 300).replace(/\.$/, "")}.
      ${" "}Any data below is its last known state.${" "}
      ${
        me.may("read", "operator") && sites.hasLinks
          ? html`<a href=${inSite(sites.local, "links")}>Show the links of ${sites.local}</a>`
          : html`<a href=${inSite(sites.local, view)}>Return to ${sites.local}</a>`
      }
    </p>`;
}

export const LocalOnly = ({ view, title }) => html`
  <${Heading} title=${title} />
  <p class="note">This view is local only: to see it for ${cut(site, 64)}, open the web UI of an agent there.${" "}
    <a href=${inSite(sites.local, view)}>Show it for ${sites.local}</a>
  </p>`;
