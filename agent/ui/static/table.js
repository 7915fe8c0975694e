// The one table: filtered and sorted by the address, shown page by page, exported whole.

import { useState } from "./vendor/hooks.js";
import { amend, asked } from "./address.js";
import { Card, Loaded, html, number, text, time } from "./parts.js";

let collator; // it is slow to make, and a first view needs none
const flat = (value) => (Array.isArray(value) ? value.join("; ") : String(value ?? ""));
const valueOf = ([title, field = title], row) => (typeof field === "function" ? field(row) : row[field]);
const compare = (a, b) => (typeof a === "number" && typeof b === "number" ? a - b : collator.compare(flat(a), flat(b)));

/** The text of a rendered cell. */
function textOf(node) {
  if (Array.isArray(node)) return node.map(textOf).join("");
  return typeof node === "object" ? textOf(node?.props.children ?? "") : typeof node === "boolean" ? "" : (node ?? "");
}

/** What a filter finds in a cell: what it shows, and the whole of a text that it shortens. */
function searchable(column, row) {
  const value = valueOf(column, row);
  const [, , show] = column;
  const isConverted = show && (typeof value === "number" || show === time);
  return `${textOf((show ?? text)(value, row))} ${isConverted ? "" : flat(value)}`.replaceAll("\u00a0", " ");
}

/** Gives a cell's renderer the unit of its values, which an export adds to the title. */
export const inUnit = (unit, show) => Object.assign(show, { unit });
const exportedTitle = ([title, , show]) => (show?.unit ? `${title} (${show.unit})` : title);

function chosen(rows, columns, filter, order) {
  const words = filter.toLowerCase().split(" ").filter(Boolean);
  const fits = (row) => {
    const line = columns
      .map((column) => searchable(column, row))
      .join(" ")
      .toLowerCase();
    return words.every((word) => line.includes(word));
  };
  const kept = words.length ? rows.filter(fits) : rows;
  const by = columns.find(([title]) => title === order.replace(/^-/, ""));
  if (by) collator ??= new Intl.Collator("en", { numeric: true });
  const sign = order.startsWith("-") ? -1 : 1;
  return by ? kept.toSorted((a, b) => sign * compare(valueOf(by, a), valueOf(by, b))) : kept;
}

/** A spreadsheet would run a text that begins like a formula. */
const csvCell = (value) =>
  typeof value === "number"
    ? value
    : `"${flat(value)
        .replace(/^\s*[=+\-@]/, "'$&")
        .replaceAll('"', '""')}"`;

const FORMATS = {
  CSV: (titles, rows) => [titles, ...rows].map((row) => `${row.map(csvCell)}\r\n`).join(""),
  JSON: (titles, rows) =>
    JSON.stringify(
      rows.map((row) => Object.fromEntries(titles.map((title, i) => [title, row[i] ?? null]))),
      null,
      2,
    ),
};

export function Exports({ name, columns, rows }) {
  function save(format) {
    const values = rows.map((row) => columns.map((column) => valueOf(column, row)));
    const href = URL.createObjectURL(new Blob([FORMATS[format](columns.map(exportedTitle), values)]));
    Object.assign(document.createElement("a"), { href, download: `${name}.${format.toLowerCase()}` }).click();
    setTimeout(() => URL.revokeObjectURL(href), 60_000);
  }
  return Object.keys(FORMATS).map(
    (format) => html`
    <button class="quiet" title="Export all rows" onClick=${() => save(format)}>${format}</button>`,
  );
}

function Header({ title, order, sort }) {
  const way = { [title]: "ascending", [`-${title}`]: "descending" }[order];
  const next = { ascending: `-${title}`, descending: "" }[way] ?? title;
  return html`<th scope="col" aria-sort=${way}><button onClick=${() => sort(next)}>${title}</button></th>`;
}

/**
 * A column is [title, field or (row) => value, (value, row) => what is shown]; the title alone will do.
 * `of`: the answers that `rows` are made of. `actions`: (row) => a last cell, which is not exported.
 * `keyOf`: (row) => its identity, so that a control stays with its row when the rows move.
 */
export function Table({ title, of = [], rows, columns, actions, keyOf, empty = "None.", size: least = 25, children }) {
  const name = title.toLowerCase().replaceAll(" ", "-");
  const { [name]: filter = "", [`${name}-by`]: order = "" } = asked();
  const sizes = [least, 100, 500];
  const size = sizes.find((one) => String(one) === asked()[`${name}-rows`]) ?? least;
  const [wanted, setStart] = useState(0);
  const all = chosen(rows ?? [], columns, filter, order);
  const start = wanted < all.length ? wanted : 0;
  const change = (parameter, value) => {
    setStart(0);
    amend({ [parameter]: value });
  };
  const tools =
    rows?.length > 0 &&
    html`
    <input type="search" placeholder="Filter" aria-label="Filter ${title}" value=${filter}
      onInput=${(event) => change(name, event.target.value)} />
    <${Exports} name=${name} columns=${columns} rows=${all} />`;
  const body = () => html`
    <div class="scrolls"><table aria-label=${title}>
      <thead><tr>
        ${columns.map(
          ([one]) => html`
          <${Header} title=${one} order=${order} sort=${(by) => change(`${name}-by`, by)} />`,
        )}
        ${actions && html`<th scope="col"><span class="unseen">Actions</span></th>`}
      </tr></thead>
      <tbody>${all.slice(start, start + size).map(
        (row) => html`
        <tr key=${keyOf?.(row)}>
          ${columns.map((column) => html`<td>${(column[2] ?? text)(valueOf(column, row), row)}</td>`)}
          ${actions && html`<td>${actions(row)}</td>`}
        </tr>`,
      )}
      </tbody>
    </table></div>
    ${
      all.length > least &&
      html`
      <div class="row pages">
        <span>${number(start + 1)}–${number(Math.min(all.length, start + size))} of ${number(all.length)}</span>
        <select aria-label="Rows per page of ${title}" value=${size}
          onInput=${(event) => change(`${name}-rows`, event.target.value)}>
          ${sizes.map((one) => html`<option value=${one}>${one} rows</option>`)}
        </select>
        <button disabled=${!start} onClick=${() => setStart(start - size)}>Previous</button>
        <button disabled=${start + size >= all.length} onClick=${() => setStart(start + size)}>Next</button>
      </div>`
    }`;
  const nothing = () => html`<p class="empty">${rows?.length ? "No rows match the filter." : empty}</p>`;
  return html`
    <${Card} title=${title} tools=${tools}><${Loaded} of=${of}>${all.length ? body : nothing}<//>${children}<//>`;
}
