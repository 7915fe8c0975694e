// The form of every editor. It checks its fields before it saves, and handles a draft whose object has changed.

import { useRef } from "./vendor/hooks.js";
import { Action } from "./action.js";
import { html } from "./parts.js";

/** Enter would press the form's first button, whichever that is. */
const ignoreEnter = (event) => event.key === "Enter" && event.target.matches("input") && event.preventDefault();

const Overtaken = ({ draft, children }) => html`
  <p class="note warn" role="status">
    This was ${draft.isDeleted ? "deleted" : "changed"} after you began to edit it.${" "}
    ${
      draft.isDeleted
        ? "If you keep your changes, saving creates it again."
        : "If you keep your changes, saving replaces the fields that you have edited."
    }
  </p>
  ${children}
  <div class="row">
    <button type="button" onClick=${draft.discard}>Discard my changes</button>
    <button type="button" onClick=${draft.keep}>Keep my changes</button>
  </div>`;

/**
 * `draft` is from `useDraft`. `save` has the props of the `Action` that saves it; without it, the form is read-only.
 * `current` shows the stored value in a conflict. `actions` are further buttons.
 */
export function Form({ draft, save, current, actions, children }) {
  const form = useRef();
  async function run() {
    const result = await save.run();
    return { result, isFinished: draft.saved() };
  }
  return html`
    <form class="stack" novalidate ref=${form} onSubmit=${(event) => event.preventDefault()} onKeyDown=${ignoreEnter}>
      <fieldset class="stack whole" disabled=${!save}>${children}</fieldset>
      ${draft.isOvertaken && html`<${Overtaken} draft=${draft}>${current}<//>`}
      ${
        draft.isChanged &&
        !draft.isOvertaken &&
        html`
        <div class="row faint">
          You have unsaved changes.
          <button type="button" class="quiet" onClick=${draft.discard}>Discard my changes</button>
        </div>`
      }
      <div class="row">
        ${
          save &&
          html`
          <${Action} object=${draft.title} kind="primary" ...${save} run=${run} noticeKey=${draft.key}
            isValid=${() => form.current.reportValidity()}
            done=${({ result, isFinished }) => isFinished && save.done?.(result)} />`
        }
        ${actions}
      </div>
    </form>`;
}
