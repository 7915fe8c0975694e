// The button of every change.

import { useRef, useState } from "./vendor/hooks.js";
import { watchNavigation } from "./address.js";
import { refresh } from "./api.js";
import { isConfirmed } from "./confirm.js";
import { dismiss, reportFailure, reportSuccess } from "./notices.js";
import { CopyText, cut, html } from "./parts.js";

const SUCCESSES = { Save: "Saved.", Delete: "Deleted." };

/**
 * `verb` and `object` name the change in its confirmation and its failure: "Delete" and "the key a/b". `label` is the
 * button's text, and the default of `verb`. With `effect`, it asks first; see `isConfirmed`.
 *
 * `isValid` may stop it. `done` gets the result of `run`. It is not called if the user has left the editor meanwhile,
 * because it may navigate.
 */
export function Action(props) {
  const { label, verb = label.split(" ")[0], object, effect, findDependents, run, command, done, disabled } = props;
  const { noticeKey = `${label} ${object}`, isValid = () => true, kind = effect ? "" : "primary" } = props;
  const [isBusy, setBusy] = useState(false);
  const group = useRef();
  async function act() {
    if (!isValid() || (effect && !(await isConfirmed({ verb, object, effect, findDependents })))) return;
    const hasNavigated = watchNavigation();
    setBusy(true);
    dismiss(noticeKey);
    try {
      const result = await run();
      reportSuccess(noticeKey, SUCCESSES[verb] ?? "Done.");
      // Neither sign is enough: a filter changes the URL, and a live query may remove the button of what was deleted.
      if (!hasNavigated() || group.current) done?.(result);
    } catch (error) {
      reportFailure(noticeKey, `Could not ${verb.toLowerCase()} ${cut(object, 200)}: ${error.message}`, error);
    }
    setBusy(false);
    refresh();
  }
  return html`
    <div class="row action" role="group" aria-label=${label} ref=${group}>
      <button type="button" class=${kind} disabled=${disabled || isBusy} onClick=${act}>${label}</button>
      <${CopyText} text=${command} disabled=${disabled} isValid=${isValid}
        label=${effect ? `Copy "${label}" as CLI` : "Copy as CLI"} />
    </div>`;
}
