// All configuration entries, and a JSON editor for one. An entry is saved only at the index at which it was read.

import { useEffect, useState } from "../vendor/hooks.js";
import { amend, go, here } from "../address.js";
import { call, entryChange, entryTitle, part, useAsked, usePolled } from "../api.js";
import { CodeField, parsed } from "../editor.js";
import { Field, Heading, Loaded, Problem, counted, html, link, text, toned, versionsLink } from "../parts.js";
import { Table } from "../table.js";
import { Conditions } from "./gateway.js";
import { Action } from "../action.js";
import { Drawer } from "../drawer.js";
import { useDraft } from "../drafts.js";
import { Form } from "../form.js";

const RELOAD_MS = 15_000;
const TEMPLATE = { Kind: "service-defaults", Name: "", Protocol: "http" };
const close = () => go(here({ entry: "", new: "" }));

/** The API lists one kind at a time. A kind that the token may not read counts as empty. */
function useEntries(kinds) {
  const [found, show] = useState({});
  const names = kinds?.join();
  useEffect(() => {
    if (!names) return;
    let round = 0;
    const list = (kind) => call("GET", `config/${kind}`).catch((e) => (e.status === 403 ? [] : Promise.reject(e)));
    async function load() {
      if (document.hidden) return;
      const own = ++round;
      const result = await Promise.all(names.split(",").map(list)).then(
        (all) => ({ data: all.flat() }),
        (error) => ({ error }),
      );
      if (own === round) show((last) => ({ data: last.data, ...result }));
    }
    const timer = setInterval(load, RELOAD_MS);
    addEventListener("refresh", load);
    load();
    return () => {
      clearInterval(timer);
      removeEventListener("refresh", load);
    };
  }, [names]);
  return found;
}

const failed = (entry) => entry.Status?.Conditions?.filter((one) => one.Status !== "True").map((one) => one.Reason);
const settings = ({ Kind, Name, CreateIndex, ModifyIndex, Status, ...rest }) =>
  Object.keys(rest).filter((name) => !["{}", "[]", "null"].includes(JSON.stringify(rest[name])));
const status = (reasons) => (reasons ? toned(reasons.length ? "bad" : "good", reasons[0] ?? "Accepted") : text());
const COLUMNS = [
  ["Kind"],
  ["Name", "Name", (name, entry) => link(here({ entry: `${entry.Kind}/${name}` }), name)],
  ["Fields", (entry) => settings(entry).join(", ")],
  ["Status", failed, status],
  ["Modify index", "ModifyIndex", String],
];

/** What a deletion does, by kind. The servers refuse it if another entry depends on this one. */
function effectOf({ Kind, Name, Sources }) {
  if (Kind === "service-intentions") {
    const count = counted(Sources.length, "intention");
    return `This deletes ${count}. Wildcard intentions or the default then decide who may call ${Name}.`;
  }
  if (Kind.endsWith("-gateway")) return "The gateway stops serving all traffic.";
  if (Kind.endsWith("-route")) return "Its gateways stop serving this route.";
  if (Kind.endsWith("-certificate")) return "Listeners can no longer present this certificate.";
  return "Its settings stop applying at once, and the defaults apply.";
}

function problemOf({ value, error }, title) {
  if (error) return error.message;
  if (value?.constructor !== Object) return "An entry is a JSON object.";
  if (/^\/|\/$/.test(entryTitle(value))) return "An entry needs a Kind and a Name.";
  return title && entryTitle(value) !== title && "Kind and Name cannot be changed. Create a new entry instead.";
}

/** With `title`, it edits `stored`, which is null if that entry does not exist. Otherwise it begins with `template`. */
function Editor({ title, stored, template }) {
  const { CreateIndex, ModifyIndex = 0, Status, ...fields } = stored ?? template ?? {};
  const hasKey = stored?.Kind === "inline-certificate";
  const shown = JSON.stringify(hasKey ? { ...fields, PrivateKey: "(hidden)" } : fields, null, 2);
  const draft = useDraft({
    id: `entry ${title ?? "new"}`,
    title: title ? `the entry ${title}` : "a new entry",
    stored: { json: shown },
    version: ModifyIndex,
  });
  const entry = parsed(draft.value.json);
  const problem = problemOf(entry, title);
  const lint = useAsked(draft.isChanged && !problem && "config/lint", entry.value);
  if (title && !stored && !draft.isChanged) return html`<p class="empty">This entry does not exist.</p>`;
  const change = !problem && {
    ...entryChange({ ...entry.value, ModifyIndex: draft.version }),
    object: `the entry ${entryTitle(entry.value)}`,
  };
  const save = { label: "Save entry", ...change, disabled: Boolean(title) && !draft.isChanged, done: close };
  const deletion = stored && entryChange(stored, { deletes: true });
  const actions =
    deletion &&
    html`
    <${Action} label="Delete" object="the entry ${title}" effect=${effectOf(stored)}
      command=${deletion.command}
      run=${() => deletion.run().then(draft.discard)} done=${close} />`;
  const current = stored && html`<${Field} label="Current entry" rows="8" readonly value=${shown} />`;
  const owner = stored?.Meta?.["rostra-owner"];
  const refusal = lint.error && !lint.error.needsLogin && lint.error;
  return html`
    <${Form} draft=${draft} save=${!hasKey && save} current=${current} actions=${actions}>
      ${owner && html`<p class="note warn">This entry belongs to "${owner}", whose next run may undo a change.</p>`}
      <${CodeField} label="Entry (JSON)" rows="16" value=${draft.value.json} set=${(json) => draft.set({ json })}
        problem=${draft.isChanged && problem} missing=${problem} />
      ${hasKey && html`<small>The private key is not shown. Replace this entry with rostra config write.</small>`}
      <${Problem} error=${refusal} />
      ${lint.data?.map((warning) => html`<p class="note warn" role="status">${warning}</p>`)}
    <//>
    ${Status?.Conditions && html`<${Conditions} rows=${Status.Conditions} />`}`;
}

function Entry({ title }) {
  const [kind, ...name] = title.split("/");
  const found = usePolled(`config/${part(kind)}/${part(name.join("/"))}`);
  return html`
    <${Loaded} of=${found}>${(stored) => html`
      <${Editor} title=${stored?.Kind ? entryTitle(stored) : title} stored=${stored?.Kind ? stored : null} />`}
    <//>
    ${kind !== "inline-certificate" && versionsLink({ entry: title })}`;
}

export default function Configuration({ query }) {
  const kinds = usePolled("config/schema/", Infinity);
  const entries = useEntries(kinds.data);
  const rows = entries.data?.filter((entry) => !query.kind || entry.Kind === query.kind);
  return html`
    <${Heading} title="Configuration entries">
      <${Field} label="Kind" options=${[["", "All kinds"], ...(kinds.data?.toSorted() ?? [])]} value=${query.kind}
        set=${(kind) => amend({ kind })} />
      <a class="button primary" href=${here({ new: true })}>New entry</a>
    <//>
    <${Table} title="Entries" of=${[kinds, entries]} rows=${rows} columns=${COLUMNS} size=${50}
      empty="No configuration entries found." />
    ${
      query.entry &&
      html`
      <${Drawer} key=${query.entry} title=${query.entry} close=${close}><${Entry} title=${query.entry} /><//>`
    }
    ${
      query.new &&
      html`
      <${Drawer} title="New entry" close=${close}>
        <${Editor} template=${query.kind ? { Kind: query.kind, Name: "" } : TEMPLATE} />
      <//>`
    }`;
}
