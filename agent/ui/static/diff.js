// The differences between two texts, line by line.

import { counted, cut, html } from "./parts.js";
import { diffArrays } from "./vendor/jsdiff.js";

const CONTEXT_LINES = 3;
const SHOWN_LINES_MAX = 2000;
const LINE_CHARS_MAX = 20_000;
/** With more changed lines than this, the texts are shown as removed and added as a whole. */
const EDITS_MAX = 4000;
const ELEMENTS = { "-": "del", "+": "ins" };

const signed = (sign, lines) => lines.map((line) => [sign, line]);

/** Returns [sign, line] for each line of two lists. The sign is "-", "+" or " ". */
export function compared(before, after) {
  const changes = diffArrays(before, after, { maxEditLength: EDITS_MAX });
  if (!changes) return [...signed("-", before), ...signed("+", after)];
  return changes.flatMap(({ added, removed, value }) => signed(added ? "+" : removed ? "-" : " ", value));
}

/** An invisible character could hide a difference, or reorder the text around it. */
const visible = (line) => line.replace(/[^\P{C}\t]/gu, (char) => `\\u{${char.codePointAt(0).toString(16)}}`);

/** A text is null if the object does not exist. */
export function Diff({ before, after }) {
  if (before === after) return before !== null && html`<p class="note">The value is the same.</p>`;
  const all = compared(before?.split("\n") ?? [], after?.split("\n") ?? []);
  const isNear = (i) => all.slice(Math.max(0, i - CONTEXT_LINES), i + CONTEXT_LINES + 1).some(([sign]) => sign !== " ");
  const shown = all.flatMap((line, i) => (isNear(i) ? [line] : !i || isNear(i - 1) ? [["⋯", ""]] : []));
  const rest = shown.length - SHOWN_LINES_MAX;
  return html`
    <pre class="diff">${shown.slice(0, SHOWN_LINES_MAX).map(
      ([sign, line]) => html`
      <${ELEMENTS[sign] ?? "span"} class=${{ "-": "bad", "+": "good" }[sign]}>
        ${`${sign} ${visible(cut(line, LINE_CHARS_MAX))}`}
      <//>`,
    )}
    </pre>
    ${rest > 0 && html`<p class="note warn">Not shown: ${counted(rest, "more line")}.</p>`}`;
}

function keyText(base64) {
  const bytes = Uint8Array.from(atob(base64), (char) => char.charCodeAt(0));
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return `(binary, in base64)\n${base64.replace(/.{64}/g, "$&\n")}`;
  }
}

/** The `Value` of a version, as the text to compare. */
export function asText(value) {
  if (value == null) return null;
  if (typeof value === "string") return keyText(value);
  const { Rules, ...fields } = value;
  const isPolicy = typeof Rules === "string";
  return isPolicy ? `${JSON.stringify(fields, null, 2)}\n${Rules}` : JSON.stringify(value, null, 2);
}
