// Keys, folder by folder.

import { useLayoutEffect, useRef } from "../vendor/hooks.js";
import { go, here, to } from "../address.js";
import { Action } from "../action.js";
import { call, cli, part, useLive } from "../api.js";
import { useDraft } from "../drafts.js";
import { Form } from "../form.js";
import { Card, Field, Heading, Loaded, badge, counted, html, link, versionsLink } from "../parts.js";
import { Table } from "../table.js";
import { KeyEditor, LOCK_IS_LOST, changeKey, nameProblem, parseKey } from "./key.js";

/** Finding the locks in a folder reads all of its values. */
const KEYS_WITH_LOCKS_MAX = 1000;

/** A folder is a key without a value whose name ends with a slash, as in Consul. */
function NewFolder({ folder }) {
  const draft = useDraft({
    id: `new folder in ${folder}`,
    title: "a new folder",
    stored: { name: folder },
    version: 0,
  });
  const { name } = draft.value;
  const key = name.replace(/\/?$/, "/");
  const save = {
    label: "Save folder",
    object: `the folder ${key}`,
    run: () => changeKey("PUT", key, { cas: 0 }, new Uint8Array()),
    done: () => go(to("kv", { folder: key })),
    command: cli("kv put", "-cas", "-modify-index=0", "--", key),
  };
  return html`
    <${Form} draft=${draft} save=${save}>
      <${Field} label="Folder" value=${name} set=${(name) => draft.set({ name })} required
        problem=${nameProblem(name)} missing=${key === folder && "Enter the folder's name."} />
    <//>`;
}

function DeleteFolder({ folder }) {
  const countedKeys = useRef();
  const listKeys = async () => (await call("GET", `kv/${part(folder)}?keys`)) ?? [];
  async function findDependents() {
    countedKeys.current = undefined;
    const keys = await listKeys();
    const isLarge = keys.length > KEYS_WITH_LOCKS_MAX;
    const rows = isLarge ? [] : ((await call("GET", `kv/${part(folder)}?recurse`)) ?? []);
    countedKeys.current = new Set(keys);
    return [
      `It has ${counted(keys.filter((key) => key !== folder).length, "key")}.`,
      isLarge && "They are too many to check for locks.",
      ...rows.filter((row) => row.Session).map((row) => `${row.Key} is locked. ${LOCK_IS_LOST}`),
    ];
  }
  async function run() {
    // A recursive deletion has no check-and-set.
    if ((await listKeys()).some((key) => !countedKeys.current?.has(key))) {
      throw new Error("It has keys that were not counted. Nothing was deleted.");
    }
    await call("DELETE", `kv/${part(folder)}?recurse`);
  }
  return html`
    <${Action} label="Delete folder" object="the folder ${folder}" findDependents=${findDependents} run=${run}
      effect="This deletes all keys in the folder and in its subfolders."
      command=${cli("kv delete", "-recurse", "--", folder)}
      done=${() => go(to("kv", { folder: folder.replace(/[^/]*\/$/, "") }))} />`;
}

/** In a narrow window, the editor is below the list. */
function Opened({ children }) {
  const box = useRef();
  useLayoutEffect(() => {
    box.current.focus({ preventScroll: true });
    box.current.scrollIntoView({ block: "nearest" });
  }, []);
  return html`<div class="opened" tabindex="-1" ref=${box}>${children}</div>`;
}

export default function Keys({ query }) {
  const { key, folder = key?.replace(/[^/]*$/, "") ?? "" } = query;
  const keys = useLive(`kv/${part(folder)}?keys&separator=/`);
  const found = useLive(key && `kv/${part(key)}`, { parse: parseKey });
  const isFolder = (name) => name.endsWith("/") && name !== folder;
  const shortName = (name) => name.slice(folder.length) || "(folder value)";
  const entry = (short, name) =>
    link(isFolder(name) ? to("kv", { folder: name }) : here({ key: name, folder: "", new: "" }), short);
  const steps = folder.match(/[^/]*\//g) ?? [];
  const about =
    found.data &&
    html`
    ${found.data.Session && badge("locked")}<small>index ${found.data.ModifyIndex}, flags ${found.data.Flags}</small>`;
  function editor() {
    if (query.new === "folder") return html`<${Card} title="New folder"><${NewFolder} folder=${folder} /><//>`;
    if (!key) return html`<${Card} title="New key"><${KeyEditor} folder=${folder} /><//>`;
    return html`
      <${Card} title=${key} tools=${[about, versionsLink({ key })]}>
        <${Loaded} of=${found}>${(stored) => html`<${KeyEditor} name=${key} folder=${folder} stored=${stored} />`}<//>
      <//>`;
  }
  const opened = key ?? query.new;
  return html`
    <${Heading} title="Key/value">
      ${folder && versionsLink({ prefix: folder }, "Folder versions")}
      ${folder.endsWith("/") && keys.data && html`<${DeleteFolder} key=${folder} folder=${folder} />`}
      <a class="button" href=${to("kv", { folder, new: "folder" })}>New folder</a>
      <a class="button primary" href=${to("kv", { folder, new: true })}>New key</a>
    <//>
    <nav class="row tree" aria-label="Path">
      ${["All keys", ...steps].map(
        (step, i) => html`
        <a href=${to("kv", { folder: steps.slice(0, i).join("") })} aria-current=${i === steps.length ? "page" : null}>
          <bdi>${step}</bdi>
        </a>`,
      )}
    </nav>
    <div class=${opened ? "beside" : ""}>
      <${Table} title="Keys" of=${keys} rows=${keys.data?.toSorted((a, b) => isFolder(b) - isFolder(a))}
        columns=${[
          ["Name", (name) => name, (name) => entry(shortName(name), name)],
          ["Kind", (name) => (isFolder(name) ? "folder" : "key")],
        ]}
        empty="No keys found." />
      ${opened && html`<${Opened} key=${opened}>${editor()}<//>`}
    </div>`;
}
