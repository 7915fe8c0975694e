// The address holds all that says what is shown, so that it can be shared: /ui/VIEW?name=value.

/** Parameters that are empty are left out. */
export function withQuery(path, parameters = {}) {
  const query = String(new URLSearchParams(Object.entries(parameters).filter(([, value]) => value || value === 0)));
  return query ? `${path}${path.includes("?") ? "&" : "?"}${query}` : path;
}

export const asked = () => Object.fromEntries(new URLSearchParams(location.search));
/** The datacenter in the URL, or "". Choosing another one reloads the page, so no data of two sites is ever mixed. */
export const site = asked().dc ?? "";

const RANGED_VIEWS = ["services", "nodes", "topology", "flows", "history", "audit"];

/** A link keeps a time range that has an end, so that an investigation stays at the time of its incident. */
export function to(view, parameters) {
  const { since, until } = asked();
  const range = until && RANGED_VIEWS.includes(view) && { since, until };
  return withQuery(`/ui/${view}`, { ...parameters, ...range, dc: site });
}

export const here = (changed) => withQuery(location.pathname, { ...asked(), ...changed });

export function go(address, { replace = false } = {}) {
  history[replace ? "replaceState" : "pushState"](null, "", address);
  dispatchEvent(new Event("popstate"));
}

let navigations = 0;
addEventListener("popstate", () => navigations++);

/** Returns a function that tells whether the user has navigated since. Call it before navigating after an `await`. */
export function watchNavigation() {
  const before = navigations;
  return () => navigations !== before;
}

/** Changes parameters without a step in the history: for filters. */
export const amend = (changed) => go(here(changed), { replace: true });

addEventListener("click", (event) => {
  const address = event.target.closest("a")?.getAttribute("href");
  if (!address?.startsWith("/ui/") || event.defaultPrevented) return;
  if (event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  go(address);
});
