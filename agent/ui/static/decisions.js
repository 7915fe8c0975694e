// The current intentions, and which of them applies to a pair of services.

import { useMemo } from "./vendor/hooks.js";
import { useLive, usePolled } from "./api.js";

const OWNERS_EVERY_MS = 30_000;

/** The action of an intention that has permissions. */
export const L7 = "L7 permissions";

/** The name of an item of `Sources`. A source at another site is `peer:SITE/SERVICE`. */
export const nameOf = (source) => (source.Peer ? `peer:${source.Peer}/${source.Name}` : source.Name);

/** The `Peer` and `Name` of a source, from the result of `nameOf`. */
export function sourceOf(name) {
  const [, Peer, Name] = /^peer:([^/]+)\/(.*)$/.exec(name) ?? [];
  return Peer ? { Peer, Name } : { Name: name };
}

const keyOf = (source, destination) => `${source}\n${destination}`.toLowerCase();

/** An entry's write keeps the mark of the Ansible module, so it covers a deny only if it records that action. */
const isMarked = ({ Action, Meta }) => Meta?.owner && ["allow", Meta["owner-action"] ?? "allow"].includes(Action);

/** The rows with the `Owner` that the Ansible module has marked them with, instead of their entry's. */
export function useOwners(rows) {
  const { data } = usePolled("connect/intentions", OWNERS_EVERY_MS);
  return useMemo(() => {
    const marked = data?.filter(isMarked);
    const owners = new Map(marked?.map((one) => [keyOf(one.SourceName, one.DestinationName), one.Meta.owner]));
    return rows?.map((row) => ({ ...row, Owner: owners.get(keyOf(row.Source, row.Destination)) ?? row.Owner }));
  }, [rows, data]);
}

/**
 * `own`: the action of the intention for exactly this pair. `holds`: the action that applies, by precedence.
 * `decision`: the same for a flow, where a required JWT also makes the result depend on the request.
 */
export function useIntentions() {
  const entries = useLive("config/service-intentions");
  const otherwise = entries.headers?.get("X-Rostra-Default-Intention");
  const found = useMemo(() => {
    const rows = entries.data?.flatMap((entry) =>
      entry.Sources.map((one) => ({
        ...one,
        Source: nameOf(one),
        Destination: entry.Name,
        Action: one.Action || L7,
        needsJwt: Boolean(entry.JWT),
        Owner: entry.Meta?.["rostra-owner"],
      })),
    );
    const byPair = new Map(rows?.map((row) => [keyOf(row.Source, row.Destination), row]));
    const exact = (from, to) => byPair.get(keyOf(from, to));
    function winner(from, to) {
      const any = nameOf({ ...sourceOf(from), Name: "*" });
      return exact(from, to) ?? exact(any, to) ?? exact(from, "*") ?? exact(any, "*");
    }
    // Without an intention that names its site, the decision about a source depends on the kind of the link.
    const holds = (from, to) => winner(from, to)?.Action ?? (sourceOf(from).Peer ? undefined : otherwise);
    function decision(from, to) {
      if (from.startsWith("(") || to.startsWith("(")) return undefined; // "(unknown)" and "(others)" are no services
      if (sourceOf(to).Peer) return undefined; // the destination's site decides
      return winner(from, to)?.needsJwt && holds(from, to) === "allow" ? "JWT required" : holds(from, to);
    }
    return { rows, own: (from, to) => exact(from, to)?.Action, holds, decision };
  }, [entries.data, otherwise]);
  return { ...found, entries, otherwise };
}
