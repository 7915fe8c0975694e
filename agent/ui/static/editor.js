// A text area with syntax highlighting for JSON, HCL and YAML. The colours are a copy of the text, placed behind it.

import { useId } from "./vendor/hooks.js";
import { html, useChecked } from "./parts.js";

/** Longer texts are not highlighted, because each keystroke would redraw them. */
const HIGHLIGHTED_MAX = 32_768;
const KINDS = ["comment", "name", "string", "literal"];
const STRING = String.raw`"(?:[^"\\\n]|\\.){0,2000}"`;
const TOKEN = new RegExp(
  [
    String.raw`((?<!\S)(?:#|//).*)`,
    String.raw`((?:${STRING}|(?<![\w.-])[\w.-]{1,200})(?= {0,40}(?:=|:(?!//))))`,
    `(${STRING})`,
    String.raw`((?<![\w.-])(?:-?\d[\d.]{0,40}|true|false|null)(?![\w.-]))`,
  ].join("|"),
  "g",
);

function highlighted(text) {
  const parts = [];
  let end = 0;
  for (const match of text.matchAll(TOKEN)) {
    const kind = KINDS[match.slice(1).findIndex(Boolean)];
    parts.push(text.slice(end, match.index), html`<span class=${kind}>${match[0]}</span>`);
    end = match.index + match[0].length;
  }
  return [...parts, text.slice(end)];
}

/** Returns {value} or {error}. */
export function parsed(text) {
  try {
    return { value: JSON.parse(text) };
  } catch (error) {
    return { error: new Error(`Invalid JSON: ${error.message}`) };
  }
}

export function CodeField({ label, value = "", set, rows = 12, isPlain, problem, missing, ...rest }) {
  const id = useId();
  const [checked, message] = useChecked(id, { value, problem, missing });
  const isColored = !isPlain && value.length <= HIGHLIGHTED_MAX;
  return html`
    <div class="field">
      <label for=${id}>${label}</label>
      <div class=${isColored ? "editor colored" : "editor"}>
        <pre aria-hidden="true">${isColored && highlighted(`${value}\n`)}</pre>
        <textarea id=${id} rows=${rows} value=${value} spellcheck=${false} autocomplete="off"
          onInput=${(event) => set(event.target.value)} ...${checked} ...${rest} />
      </div>
      ${message}
    </div>`;
}
