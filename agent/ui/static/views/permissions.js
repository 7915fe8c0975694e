// The form for the L7 permissions of an intention. Each edit changes one field, so unknown fields are kept.

import { CodeField, parsed } from "../editor.js";
import { Field, Switch, html } from "../parts.js";

const METHODS = "GET HEAD POST PUT PATCH DELETE OPTIONS CONNECT TRACE".split(" ");
const PATHS = [
  ["PathPrefix", "Prefix"],
  ["PathExact", "Exact"],
  ["PathRegex", "Regular expression"],
];
const TESTS = [
  ["Exact", "Equals"],
  ["Prefix", "Starts with"],
  ["Suffix", "Ends with"],
  ["Contains", "Contains"],
  ["Regex", "Regular expression"],
  ["Present", "Is present"],
];
const names = (choices) => choices.map(([name]) => name);
const chosen = (choices, object) => names(choices).find((name) => name in object) ?? "";
const without = (object, fields) => Object.fromEntries(Object.entries(object).filter(([key]) => !fields.includes(key)));
const isObject = (value) => value !== null && typeof value === "object" && !Array.isArray(value);
const isListOf = (fits, value = []) => Array.isArray(value) && value.every(fits);

export const newPermission = () => ({ Action: "allow", HTTP: { PathExact: "/", Methods: ["GET"] } });

/** The server ignores an empty path, so such a permission would match every path. */
const EMPTY_PATH = 'Enter a path, or set the path match to "Any path".';

function pathProblem(match, path) {
  if (!path) return EMPTY_PATH;
  if (match !== "PathRegex" && !path.startsWith("/")) return "A path begins with a slash.";
}

function pathHint(match, path) {
  if (/\s/.test(path)) return "This path has a space, which no request's path has.";
  if (match !== "PathRegex" && path.includes("*"))
    return 'Here "*" is no wildcard. Use a prefix or a regular expression.';
  if (match === "PathPrefix" && !path.endsWith("/"))
    return `This prefix also matches ${path}-admin. End it with a slash to prevent that.`;
}

const hasPathProblem = (permissions) =>
  permissions.some(
    ({ HTTP = {} }) => chosen(PATHS, HTTP) && pathProblem(chosen(PATHS, HTTP), HTTP[chosen(PATHS, HTTP)]),
  );

const lacksValue = (header) => !header.Name || header[chosen(TESTS, header)] === "";

export const isIncomplete = (permissions) =>
  !permissions.length || hasPathProblem(permissions) || permissions.some(({ HTTP }) => HTTP?.Header?.some(lacksValue));

/** The API takes the names of fields in any case, but the form would not show such a field. */
function misspelledField({ HTTP }) {
  const known = [...names(PATHS), "Methods", "Header"];
  const flattened = (name) => name.toLowerCase().replaceAll("_", "");
  return known.find((name) => Object.keys(HTTP).some((key) => key !== name && flattened(key) === flattened(name)));
}

/** Returns {value} or {error}. */
export function fromJson(text) {
  const { value, error } = parsed(text);
  const fits = (one) =>
    isObject(one) &&
    isObject(one.HTTP) &&
    isListOf(isObject, one.HTTP.Header) &&
    isListOf((method) => typeof method === "string", one.HTTP.Methods);
  if (error) return { error };
  const hasTextPath = ({ HTTP }) => typeof (HTTP[chosen(PATHS, HTTP)] ?? "") === "string";
  if (!isListOf(fits, value) || !value.every(hasTextPath)) {
    return { error: new Error("Permissions must be a list of objects, each with an Action and an HTTP object.") };
  }
  const misspelled = value.map(misspelledField).find(Boolean);
  if (misspelled) return { error: new Error(`Spell the field as ${misspelled}.`) };
  if (value.some(({ HTTP }) => HTTP.Header?.some(lacksValue)))
    return { error: new Error("Each header needs a name and a value.") };
  return hasPathProblem(value)
    ? { error: new Error("Each path must begin with a slash, and none may be empty.") }
    : { value };
}

function Header({ header, set, remove, label }) {
  const test = chosen(TESTS, header);
  const hasCase = (name) => !["Present", "Regex"].includes(name);
  function retest(name) {
    const kept = without(header, [...names(TESTS), ...(hasCase(name) ? [] : ["IgnoreCase"])]);
    set({ ...kept, [name]: name === "Present" || (test === "Present" ? "" : header[test]) });
  }
  const flag = (name) => ({ on: header[name], set: (on) => set({ ...header, [name]: on || undefined }) });
  return html`
    <div class="stack tight" role="group" aria-label=${label}>
      <div class="fields">
        <${Field} label="Header name" required value=${header.Name} set=${(Name) => set({ ...header, Name })} />
        <${Field} label="Header match" options=${TESTS} value=${test} set=${retest} />
        ${
          test !== "Present" &&
          html`
          <${Field} label="Header value" required value=${header[test]}
            set=${(value) => set({ ...header, [test]: value })} />`
        }
      </div>
      <div class="row">
        <${Switch} label="Invert" ...${flag("Invert")} />
        ${hasCase(test) && html`<${Switch} label="Ignore case" ...${flag("IgnoreCase")} />`}
        <button class="quiet" onClick=${remove}>Remove header</button>
      </div>
    </div>`;
}

function Permission({ permission, set, title, children }) {
  const { HTTP = {} } = permission;
  const { Methods = [], Header: headers = [] } = HTTP;
  const path = chosen(PATHS, HTTP);
  const match = (changed) => set({ ...permission, HTTP: changed });
  const list = (name, items) => match(items.length ? { ...HTTP, [name]: items } : without(HTTP, [name]));
  const repath = (name) => match({ ...without(HTTP, names(PATHS)), ...(name && { [name]: HTTP[path] ?? "/" }) });
  const others = Object.keys({
    ...without(permission, ["Action", "HTTP"]),
    ...without(HTTP, [...names(PATHS), "Methods", "Header"]),
  });
  return html`
    <div class="stack tight permission" role="group" aria-label=${title}>
      <div class="row"><b>${title}</b>${children}</div>
      <div class="fields">
        <${Field} label="Effect" options=${["allow", "deny"]} value=${permission.Action}
          set=${(Action) => set({ ...permission, Action })} />
        <${Field} label="Path match" options=${[["", "Any path"], ...PATHS]} value=${path} set=${repath} />
        ${
          path &&
          html`
          <${Field} label="Path" value=${HTTP[path]} set=${(value) => match({ ...HTTP, [path]: value })}
            problem=${pathProblem(path, HTTP[path])} hint=${pathHint(path, HTTP[path])} />`
        }
      </div>
      <fieldset><legend>Methods (none selected: any method)</legend><div class="row">
        ${[...new Set([...METHODS, ...Methods])].map(
          (method) => html`
          <${Switch} label=${method} on=${Methods.includes(method)}
            set=${(on) => list("Methods", on ? [...Methods, method] : Methods.filter((one) => one !== method))} />`,
        )}
      </div></fieldset>
      ${headers.map(
        (header, i) => html`
        <${Header} header=${header} label="Header ${i + 1}" set=${(changed) => list("Header", headers.with(i, changed))}
          remove=${() => list("Header", headers.toSpliced(i, 1))} />`,
      )}
      <div><button onClick=${() => list("Header", [...headers, { Name: "", Exact: "" }])}>Add header</button></div>
      ${
        others.length > 0 &&
        html`
        <small>This permission also sets ${others.join(", ")}, which is kept. Use "Edit as JSON" to change it.</small>`
      }
    </div>`;
}

/** `text` is their JSON while the user edits that. While it is invalid, `permissions` is the last valid list. */
export function Permissions({ permissions, text, change }) {
  const set = (changed) => change({ permissions: changed });
  const setText = (json) => change({ json });
  const type = (json) => change({ json, permissions: fromJson(json).value ?? permissions });
  const error = text === undefined ? undefined : fromJson(text).error;
  const swap = (i) => set(permissions.toSpliced(i, 2, permissions[i + 1], permissions[i]));
  const form = () =>
    permissions.map(
      (permission, i) => html`
    <${Permission} permission=${permission} title="Permission ${i + 1}" set=${(one) => set(permissions.with(i, one))}>
      <button class="quiet" disabled=${i === 0} onClick=${() => swap(i - 1)}>Move up</button>
      <button class="quiet" disabled=${i === permissions.length - 1} onClick=${() => swap(i)}>Move down</button>
      <button class="quiet" onClick=${() => set(permissions.toSpliced(i, 1))}>Remove</button>
    <//>`,
    );
  return html`
    <p class="faint">
      The first permission that matches a request applies. If none matches and the last is an allow, a wildcard
      intention can deny the request. Otherwise the default applies. A deny ignores a path's case and trailing slash.
    </p>
    ${
      text === undefined
        ? html`
      ${form()}
      <div class="row">
        <button onClick=${() => set([...permissions, newPermission()])}>Add permission</button>
        <button class="quiet" onClick=${() => setText(JSON.stringify(permissions, null, 2))}>Edit as JSON</button>
      </div>`
        : html`
      <${CodeField} label="Permissions (JSON)" value=${text} set=${type} problem=${error?.message} />
      <div><button disabled=${Boolean(error)} onClick=${() => setText()}>Edit in the form</button></div>`
    }`;
}
