// The editor of one key.

import { useRef, useState } from "../vendor/hooks.js";
import { go, here, to, withQuery } from "../address.js";
import { Action } from "../action.js";
import { call, cli, conflict, part, piped, usePolled } from "../api.js";
import { useDraft } from "../drafts.js";
import { CodeField, parsed } from "../editor.js";
import { Form } from "../form.js";
import { Facts, Field, Problem, Switch, html, link, nodeLink, text, time } from "../parts.js";

/** No agent accepts more. An agent's own `limits.kv_max_value_size` is lower by default, and it reports that. */
const VALUE_BYTES_MAX = 1024 * 1024;
const LINE_ENDS = [
  ["LF", "LF (Unix)"],
  ["CRLF", "CRLF (Windows)"],
];
const BASE64 = /^(?:[A-Za-z\d+/]{4})*(?:[A-Za-z\d+/]{2}==|[A-Za-z\d+/]{3}=)?$/;
export const LOCK_IS_LOST = "Its holder is not stopped, and another session can take the lock.";

const bytesOf = (base64) => Uint8Array.from(atob(base64), (char) => char.charCodeAt(0));

/** A text area has only LF, so the line ends are a field of their own. It shows base64 where it would change bytes. */
export function parseKey(answer) {
  const [{ Value, ...row }] = JSON.parse(answer.replace(/"Flags":(\d+)/, '"Flags":"$1"')); // they have 64 bits
  const whole = new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytesOf(Value ?? ""));
  const lineEnds = whole.includes("\r\n") && !/(?<!\r)\n/.test(whole) ? "CRLF" : "LF";
  const value = lineEnds === "CRLF" ? whole.replaceAll("\r\n", "\n") : whole;
  const isBinary = /[^\P{Cc}\t\n\x7f-\x9f]|\ufffd/u.test(value);
  return { ...row, content: isBinary ? { value: Value, lineEnds: "LF", isBinary } : { value, lineEnds, isBinary } };
}

/** The HTTP API cannot address these names, because a URL's path is normalized. */
export function nameProblem(name) {
  if (name.startsWith("/")) return "A name cannot begin with a slash.";
  if (name.includes("//")) return "A name cannot have two slashes in a row.";
  if (/(^|\/)\.\.?(\/|$)/.test(name)) return 'A name cannot have "." or ".." as a folder or as its last part.';
}

export async function changeKey(method, key, parameters, body) {
  if (!(await call(method, withQuery(`kv/${part(key)}`, parameters), body))) throw conflict(parameters.cas);
}

const holderName = ({ Name, Session, Node }) => `the session ${Name ? `"${Name}" (${Session})` : Session} on ${Node}`;

const sessionAddress = ({ Node, Session }) =>
  to("nodes", { name: Node, tab: "lock-sessions", "lock-sessions": Session });

function Lock({ name, session }) {
  const { data, error } = usePolled(`kv/${part(name)}?why`);
  const { Holder, LastHold, ClosedFor } = data ?? {};
  const holder =
    Holder?.Node &&
    html`
    ${link(sessionAddress(Holder), Holder.Name || Holder.Session)}
    ${" "}on ${nodeLink(Holder.Node)}`;
  const isHidden = session && (error?.status === 403 || (data && !Holder?.Node));
  return html`
    <${Problem} error=${!isHidden && error} />
    ${
      isHidden &&
      html`
      <p class="note warn" role="status">This key is locked. You need session:read to see by whom.</p>`
    }
    <${Facts} of=${{
      "Locked by": holder,
      Since: Holder?.Since && time(Holder.Since),
      "Expires in": Holder?.EndsIn,
      "Closed for another": ClosedFor,
      "Previous holder": LastHold && html`${text(LastHold.Name || LastHold.Session)}: ${text(LastHold.Reason)}`,
    }} />`;
}

/** It does not block saving, because a value may be any text. */
function JsonCheck({ value }) {
  const { error } = parsed(value);
  return html`<small class=${error ? "warn" : "good"} role="status">${error?.message ?? "Valid JSON"}</small>`;
}

function DeleteKey({ name, folder, draft, stored: { ModifyIndex: cas } }) {
  async function findDependents() {
    const { Holder } = (await call("GET", `kv/${part(name)}?why`)) ?? {};
    const [{ Session } = {}] = (await call("GET", `kv/${part(name)}`)) ?? [];
    return [
      Session && `It is locked by ${Holder?.Node ? holderName(Holder) : `the session ${Session}`}. ${LOCK_IS_LOST}`,
    ];
  }
  const effect = name.endsWith("/")
    ? 'This deletes only the value of the folder itself. To delete its keys too, use "Delete folder".'
    : "Programs that read or watch this key will find it missing.";
  return html`
    <${Action} label="Delete" object="the key ${name}" effect=${effect} findDependents=${findDependents}
      run=${() => changeKey("DELETE", name, { cas }).then(draft.discard)} done=${() => go(here({ folder, key: "" }))}
      command=${cli("kv delete", "-cas", `-modify-index=${cas}`, "--", name)} />`;
}

/** Without `name`, it creates a key in `folder`. */
export function KeyEditor({ name, folder, stored }) {
  const empty = { value: "", lineEnds: "LF", isBinary: false };
  const draft = useDraft({
    id: name ? `key ${name}` : `new key in ${folder}`,
    title: name ? `the key ${name}` : "a new key",
    stored: { key: name ?? folder, content: stored?.content ?? empty, flags: stored?.Flags ?? "0", editsBase64: false },
    version: stored?.ModifyIndex ?? 0,
  });
  const { key, content, flags, editsBase64 } = draft.value;
  const { value, lineEnds, isBinary } = content;
  const cas = draft.version;
  const setContent = (changed) => draft.set({ content: { ...content, ...changed } });
  const written = isBinary ? value.replace(/\s/g, "") : lineEnds === "CRLF" ? value.replaceAll("\n", "\r\n") : value;
  const isMalformed = isBinary && !BASE64.test(written);
  const bytes = isMalformed ? new Uint8Array() : isBinary ? bytesOf(written) : new TextEncoder().encode(written);
  const problem = isMalformed
    ? "This is not valid base64."
    : bytes.length > VALUE_BYTES_MAX && "This value is larger than 1 MiB, which no agent accepts.";
  const pastedEnds = useRef();

  const [isConverted, setConverted] = useState(false);

  /** Pasted text sets the line ends, unless lines with others remain. */
  function paste(event) {
    const { value: before, selectionStart, selectionEnd } = event.target;
    const ends = new Set(event.clipboardData.getData("text/plain").match(/\r\n?|\n/g));
    if (isBinary || !ends.size) return;
    const hasOtherLines = (before.slice(0, selectionStart) + before.slice(selectionEnd)).includes("\n");
    pastedEnds.current = hasOtherLines ? lineEnds : ends.has("\r\n") ? "CRLF" : "LF";
    setConverted(ends.size > 1 || !ends.has(pastedEnds.current === "CRLF" ? "\r\n" : "\n"));
  }
  function type(typed) {
    setContent({ value: typed, lineEnds: pastedEnds.current ?? lineEnds });
    pastedEnds.current = undefined;
  }
  const save = {
    label: "Save",
    object: `the key ${key}`,
    run: () => changeKey("PUT", key, { cas, flags }, bytes),
    done: () => go(here({ key, folder: "", new: "" }), { replace: true }),
    command: piped(
      written,
      cli("kv put", "-cas", `-modify-index=${cas}`, `-flags=${flags}`, isBinary && "-base64", "--", key, "-"),
    ),
  };
  const current = stored && html`<${Field} label="Current value" rows="6" readonly value=${stored.content.value} />`;
  return html`
    <${Form} draft=${draft} save=${save} current=${current}
      actions=${stored && html`<${DeleteKey} name=${name} folder=${folder} draft=${draft} stored=${stored} />`}>
      ${
        !name &&
        html`
        <${Field} label="Key" value=${key} set=${(key) => draft.set({ key })} required
          problem=${nameProblem(key)}
          hint=${/(^|\/)\s|\s($|\/)/.test(key) && "A part of this name begins or ends with a space."}
          missing=${key === folder && "Enter the key's name."} />`
      }
      ${name && !stored && !draft.isDeleted && html`<p class="note">This key does not exist. Saving creates it.</p>`}
      ${name && (!stored || stored.LockIndex > 0) && html`<${Lock} name=${name} session=${stored?.Session} />`}
      ${
        isBinary &&
        html`
        <p class="note">This value is not plain text, or has mixed line ends, so it is shown in base64.</p>
        <${Switch} label="Edit the base64" on=${editsBase64} set=${(editsBase64) => draft.set({ editsBase64 })} />`
      }
      <${CodeField} label=${isBinary ? "Value (base64)" : "Value"} rows="14" value=${value} isPlain=${isBinary}
        readonly=${isBinary && !editsBase64} problem=${problem} set=${type} onPaste=${paste} />
      ${
        !isBinary &&
        value.includes("\n") &&
        html`
        <div class="row">
          <${Field} label="Line ends" options=${LINE_ENDS} value=${lineEnds}
            hint=${isConverted && draft.isChanged && "The pasted text had other line ends, which are replaced."}
            set=${(lineEnds) => setContent({ lineEnds })} />
        </div>`
      }
      ${!isBinary && (key.endsWith(".json") || /^\s*[[{]/.test(value)) && html`<${JsonCheck} value=${value} />`}
    <//>`;
}
