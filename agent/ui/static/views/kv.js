// Keys, folder by folder, and the editor of one. A draft keeps the index at which it began, and is saved only at that.

import { useState } from "../vendor/hooks.js";
import { go, to, withQuery } from "../address.js";
import { CONFLICT, call, cli, part, piped, useLive, usePolled } from "../api.js";
import {
  Action, Card, Facts, Field, Heading, Loaded, badge, html, link, nodeLink, text, time, versionsLink,
} from "../parts.js";
import { CodeField, parsed } from "../editor.js";
import { Table } from "../table.js";

const bytesOf = (base64) => Uint8Array.from(atob(base64), (char) => char.charCodeAt(0));

/** A value is edited as base64 where a text field would change its bytes. */
function parse(answer) {
  const [{ Value, ...row }] = JSON.parse(answer.replace(/"Flags":(\d+)/, '"Flags":"$1"')); // they have 64 bits
  const value = new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytesOf(Value ?? ""));
  return /[\0-\x08\x0b-\x1f\ufffd]/.test(value) ? { ...row, value: Value, isBinary: true } : { ...row, value };
}

async function change(method, key, parameters, body) {
  if (!(await call(method, withQuery(`kv/${part(key)}`, parameters), body))) throw new Error(CONFLICT);
}

function Lock({ name }) {
  const { Holder, LastHold } = usePolled(`kv/${part(name)}?why`).data ?? {};
  return html`
    <${Facts} of=${{
      "Locked by": Holder && html`
        ${link(to("nodes", { name: Holder.Node, tab: "lock-sessions" }), Holder.Name || Holder.Session)}
        ${" "}on ${nodeLink(Holder.Node)}`,
      Since: Holder && time(Holder.Since),
      "Expires in": Holder?.EndsIn,
      "Previous holder": LastHold && html`${text(LastHold.Name || LastHold.Session)}: ${text(LastHold.Reason)}`,
    }} />`;
}

/** It does not block saving, because a value may be any text. */
function JsonCheck({ value }) {
  const { error } = parsed(value);
  return html`<small class=${error ? "warn" : "good"} role="status">${error?.message ?? "Valid JSON"}</small>`;
}

/** Without `name` it makes a key in `folder`. */
function Editor({ name, folder, stored }) {
  const present = stored ?? { value: "", ModifyIndex: 0, Flags: "0" };
  const [draft, setDraft] = useState();
  const [key, setKey] = useState(name ?? folder);
  const { value, isBinary, ModifyIndex: cas, Flags: flags } = draft ?? present;
  const guard = ["-cas", `-modify-index=${cas}`];
  const save = () => change("PUT", key, { cas, flags }, isBinary ? bytesOf(value) : new TextEncoder().encode(value));
  function saved() {
    setDraft();
    go(to("kv", { key }), { replace: true });
  }
  return html`
    <div class="stack">
      ${!name && html`<${Field} label="Key" value=${key} set=${setKey} />`}
      ${name && !stored && html`<p class="note">This key does not exist. Saving creates it.</p>`}
      ${stored?.LockIndex > 0 && html`<${Lock} name=${name} />`}
      <${CodeField} label=${isBinary ? "Value (base64)" : "Value"} rows="14" value=${value} isPlain=${isBinary}
        set=${(value) => setDraft({ ...(draft ?? present), value })} />
      ${!isBinary && (key.endsWith(".json") || /^\s*[[{]/.test(value)) && html`<${JsonCheck} value=${value} />`}
      ${cas !== present.ModifyIndex && html`
        <p class="note warn" role="status">Someone else has ${stored ? "changed" : "deleted"} this key.</p>
        <${Field} label="Current value" rows="6" readonly value=${present.value} />
        <div class="row">
          <button onClick=${() => setDraft()}>Discard my changes</button>
          <button onClick=${() => setDraft({ ...present, value, isBinary })}>Keep my changes</button>
        </div>`}
      <div class="row">
        <${Action} label="Save" run=${save} done=${saved} disabled=${!name && key === folder}
          command=${piped(value, cli("kv put", ...guard, `-flags=${flags}`, isBinary && "-base64", "--", key, "-"))} />
        ${stored && html`
          <${Action} label="Delete" sure="Delete ${key}?" run=${() => change("DELETE", key, { cas })}
            command=${cli("kv delete", ...guard, "--", key)} done=${() => go(to("kv", { folder }))} />`}
      </div>
    </div>`;
}

export default function Keys({ query }) {
  const { key, folder = key?.replace(/[^/]*$/, "") ?? "" } = query;
  const keys = useLive(`kv/${part(folder)}?keys&separator=/`);
  const found = useLive(key && `kv/${part(key)}`, { parse });
  const isFolder = (name) => name.endsWith("/") && name !== folder;
  const entry = (name) =>
    link(to("kv", { [isFolder(name) ? "folder" : "key"]: name }), name.slice(folder.length) || "(folder value)");
  const steps = folder.match(/[^/]*\//g) ?? [];
  const about = found.data && html`
    ${found.data.Session && badge("locked")}<small>index ${found.data.ModifyIndex}, flags ${found.data.Flags}</small>`;
  return html`
    <${Heading} title="Key/value">
      ${folder && versionsLink({ prefix: folder }, "Folder versions")}
      <a class="button primary" href=${to("kv", { folder, new: true })}>New key</a>
    <//>
    <nav class="row tree" aria-label="Path">
      ${["All keys", ...steps].map((step, i) => html`
        <a href=${to("kv", { folder: steps.slice(0, i).join("") })} aria-current=${i === steps.length ? "page" : null}>
          <bdi>${step}</bdi>
        </a>`)}
    </nav>
    <div class=${key || query.new ? "beside" : ""}>
      <${Table} title="Keys" of=${keys} rows=${keys.data?.toSorted((a, b) => isFolder(b) - isFolder(a))}
        columns=${[["Name", (name) => name, entry], ["Kind", (name) => (isFolder(name) ? "folder" : "key")]]}
        empty="No keys found." />
      ${key ? html`
        <${Card} key=${key} title=${key} tools=${[about, versionsLink({ key })]}>
          <${Loaded} of=${found}>${(stored) => html`<${Editor} name=${key} folder=${folder} stored=${stored} />`}<//>
        <//>` : query.new && html`<${Card} title="New key"><${Editor} folder=${folder} /><//>`}
    </div>`;
}
