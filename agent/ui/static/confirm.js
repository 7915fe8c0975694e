// The one confirmation. It is rendered outside the page, so that no live update can close it or change its subject.

import { render } from "./vendor/preact.js";
import { useLayoutEffect, useRef, useState } from "./vendor/hooks.js";
import { Problem, cut, html, number } from "./parts.js";

const DEPENDENTS_SHOWN = 10;

function Confirm({ verb, object, effect, findDependents, answer }) {
  const dialog = useRef();
  const [{ dependents, error }, setFound] = useState({ dependents: findDependents ? undefined : [] });
  useLayoutEffect(() => {
    dialog.current.showModal();
    findDependents?.().then(
      (dependents) => setFound({ dependents: dependents.filter(Boolean) }),
      ({ message }) => setFound({ dependents: [], error: { message: `Cannot check what depends on it. ${message}` } }),
    );
  }, [findDependents]);
  const title = `${verb} ${cut(object, 200)}?`;
  const more = dependents?.length - DEPENDENTS_SHOWN;
  return html`
    <dialog ref=${dialog} class="confirm" role="alertdialog" aria-label=${title}
      onClose=${() => answer(dialog.current.returnValue === "yes")}>
      <form method="dialog" class="stack">
        <h2><bdi>${title}</bdi></h2>
        <p>${effect}</p>
        ${!dependents && html`<p class="faint" aria-busy="true">Checking what depends on it…</p>`}
        <${Problem} error=${error} />
        ${
          dependents?.length > 0 &&
          html`
          <ul class="note warn">
            ${dependents.slice(0, DEPENDENTS_SHOWN).map((one) => html`<li><bdi>${cut(one, 300)}</bdi></li>`)}
            ${more > 0 && html`<li>and ${number(more)} more</li>`}
          </ul>`
        }
        <div class="row">
          <button autofocus>Cancel</button>
          <button class="primary" value="yes" disabled=${!dependents}>${verb}</button>
        </div>
      </form>
    </dialog>`;
}

/**
 * Asks "`verb` `object`?", and resolves to the answer. `effect` says what will happen. `findDependents` may resolve to
 * one line for each thing that depends on the object.
 */
export function isConfirmed(question) {
  const root = document.body.appendChild(document.createElement("div"));
  return new Promise((resolve) => {
    function answer(isYes) {
      render(null, root);
      root.remove();
      resolve(isYes);
    }
    render(html`<${Confirm} ...${question} answer=${answer} />`, root);
  });
}
