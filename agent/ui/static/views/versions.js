// The versions of a key, a key prefix, an entry, an intention or a policy: what each one changed, and the rollback.

import { go, here, to, withQuery } from "../address.js";
import { call, cli, part, usePolled } from "../api.js";
import { Diff, asText } from "../diff.js";
import { Facts, Heading, Loaded, Problem, badge, counted, html, link, text, time, toned } from "../parts.js";
import { Table } from "../table.js";
import { UndoDrawer, undoLink } from "./timeline.js";
import { Counts, Diffs, actionBadge } from "./undo.js";
import { Action } from "../action.js";
import { Drawer } from "../drawer.js";
import { policyConfirmation } from "./acl-users.js";

const close = () => go(here({ version: "", restore: "" }));

/** The object that the URL names: its path in the API, its noun and arguments in the CLI, and its own view. */
export function objectIn({ key, prefix, entry, source, destination, policy }) {
  if (key) return { title: key, path: `kv/${part(key)}`, noun: "kv", words: ["--", key], home: to("kv", { key }) };
  if (prefix) {
    const words = ["-recurse", "--", prefix];
    const home = to("kv", { folder: prefix.replace(/[^/]*$/, "") });
    return { title: prefix, path: `kv/${part(prefix)}?recurse`, noun: "kv", words, home, isTree: true };
  }
  if (entry) {
    const [, kind, name] = /^([^/]*)\/?(.*)$/s.exec(entry);
    const words = [`-kind=${kind}`, `-name=${name}`];
    const path = `config/${part(kind)}/${part(name)}`;
    return { title: entry, path, noun: "config", words, home: to("config", { entry }) };
  }
  if (source && destination) {
    const path = withQuery("intention", { source, destination });
    const home = to("intentions", { source, destination });
    return { title: `${source} → ${destination}`, path, noun: "intention", words: ["--", source, destination], home };
  }
  if (!policy) return null;
  const id = /^[\da-f-]{36}$/.test(policy) && policy;
  const words = [id ? `-id=${id}` : `-name=${policy}`];
  return { path: `policy/${part(policy)}`, noun: "acl policy", words, home: to("acl", { tab: "policies", id }) };
}

const actorOf = ({ Actor }) => Actor && (Actor.Subject || Actor.Description || Actor.AccessorID || Actor.Node);

function Change({ versions, index }) {
  const at = versions.findIndex((one) => String(one.Index) === index);
  if (at < 0) return html`<p class="empty">This version is no longer kept.</p>`;
  const [version, previous] = versions.slice(at);
  const lacksPrevious = previous ? previous.Purged : version.Action !== "created";
  const hasNewFlags = previous?.Value != null && version.Value != null && previous.Flags !== version.Flags;
  return html`
    <${Facts} of=${{
      Change: badge(version.Action),
      Time: time(version.Time),
      By: text(actorOf(version)),
      "Accessor ID": version.Actor?.AccessorID,
      Flags: hasNewFlags && `${previous.Flags} → ${version.Flags}`,
    }} />
    ${lacksPrevious && html`<p class="note">The previous version is not kept.</p>`}
    ${
      version.Purged
        ? html`<p class="note">This version was purged.</p>`
        : html`<${Diff} before=${asText(previous?.Value)} after=${asText(version.Value)} />`
    }`;
}

const AFFECTED = [
  ["Key", "Name"],
  ["Action", "Action", actionBadge],
  ["Locked", (one) => (one.Locked ? "yes" : "")],
];

function Affected({ changes, isTree }) {
  const { delete: deleted = [], change = [], create = [] } = Object.groupBy(changes, (one) => one.Action);
  const rows = [...deleted, ...change, ...create];
  return html`
    <${Counts} Delete=${deleted.length} Change=${change.length} Create=${create.length} />
    ${
      isTree
        ? html`<${Table} title="Affected keys" rows=${rows} columns=${AFFECTED} size=${10} />`
        : html`<${Diffs} changes=${rows} />`
    }`;
}

/** The rollback has the index of its preview, so it does what is shown or nothing. */
function Rollback({ object, index }) {
  const path = withQuery(`rostra/rollback/${object.path}`, { to: index });
  const preview = usePolled(path, Infinity);
  const shown = ({ CAS, Changes, Error: message }) => html`
    <${Problem} error=${message && { message }} />
    <${Affected} changes=${Changes} isTree=${object.isTree} />
    <p class="faint">A rollback adds a new version, so you can undo it.</p>
    <${Action} label=${object.isTree ? `Roll back ${counted(Changes.length, "key")}` : "Roll back"} done=${close}
      verb="Roll back" object=${object.title ?? "the policy"} kind="primary"
      ...${policyConfirmation(Changes.map((one) => ({ ...one, Kind: object.noun.replace("acl ", "") })))}
      disabled=${Boolean(message)} run=${() => call("PUT", withQuery(path, { cas: CAS }))}
      command=${cli(`${object.noun} rollback`, `-to=${index}`, `-cas=${CAS}`, ...object.words)} />`;
  const nothing = html`<p class="empty">Nothing differs from that version.</p>`;
  return html`<${Loaded} of=${preview}>${(found) => (found?.Changes.length ? shown(found) : nothing)}<//>`;
}

export function Versions({ object, query }) {
  const found = usePolled(`rostra/history/${object.path}`, object.isTree ? 60_000 : 10_000);
  const { Since, Versions: versions } = found.data ?? {};
  const title = object.title ?? `policy ${versions?.find((one) => one.Value)?.Value.Name ?? query.policy}`;
  const columns = [
    ["Index", "Index", String],
    ["Time", "Time", time],
    [
      "Change",
      "Action",
      (action, one) => html`
      ${badge(action)} ${one.Current && toned("good", "current")} ${one.Purged && toned("warn", "purged")}`,
    ],
    ...(object.isTree ? [["Name"], ["Keys"]] : []),
    ["By", actorOf],
  ];
  const rollback = (index, label) => html`<a class="button" href=${here({ restore: index })}>${label}</a>`;
  const actions = (one) => html`
    <div class="row">${
      object.isTree
        ? rollback(one.Index - 1, "Roll back to before…")
        : html`
      <a class="button" href=${here({ version: one.Index })}>Diff</a>
      ${!one.Current && !one.Purged && rollback(one.Index, "Roll back to this…")}`
    }
      ${one.Action !== "existing" && undoLink(one)}
    </div>`;
  const isDisabled = found.error?.status === 410;
  return html`
    <${Heading} title="Versions of ${title}" above=${link(to("history"), "History")}>
      <a class="button" href=${object.home}>Show current</a>
    <//>
    <${Table} title="Versions" of=${isDisabled ? { error: { message: found.error.message, isNotice: true } } : found}
      rows=${versions} columns=${columns} actions=${actions} empty="No versions found.">
      ${Since && html`<p class="pages">The history reaches back to index ${Since.Index} (${time(Since.Time)}).</p>`}
    <//>
    <${UndoDrawer} />
    ${
      query.version &&
      versions &&
      html`
      <${Drawer} title="Version ${query.version}" close=${close}>
        <${Change} versions=${versions} index=${query.version} />
      <//>`
    }
    ${
      query.restore &&
      html`
      <${Drawer} key=${query.restore} title="Roll back to index ${query.restore}" close=${close}>
        <${Rollback} object=${object} index=${query.restore} />
      <//>`
    }`;
}
