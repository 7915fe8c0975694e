// The one place for the results of changes. A success fades. Anything else stays until it is dismissed or resolved.

import { useLayoutEffect } from "./vendor/hooks.js";
import { CopyText, LoginLink, cut, html, withCode } from "./parts.js";
import { Shared, useShared } from "./shared.js";

const SUCCESS_MS = 6000;
const notices = new Shared();
const openDrawers = new Shared();

/** `key` names the change, so that its next result replaces this one. */
export const dismiss = (key) => notices.change(key);

export function reportSuccess(key, message) {
  const notice = { tone: "good", message };
  notices.change(key, notice);
  setTimeout(() => notices.get(key) === notice && dismiss(key), SUCCESS_MS);
}

export function reportFailure(key, message, { needsLogin }) {
  for (const [other, { tone }] of notices) if (tone === "good") dismiss(other);
  notices.change(key, { tone: "bad", message, needsLogin });
}

export const reportWarning = (message) => notices.change(message, { tone: "warn", message });
export const showSecret = (message, secret) => notices.change(secret, { tone: "warn", message, secret });
export const isShowingSecret = () => [...notices.values()].some((notice) => notice.secret);

addEventListener("warning", ({ detail }) => reportWarning(detail));

/** An open drawer makes the rest of the page inert, so the notices then move into it. */
export function Notices({ isInDrawer }) {
  const all = [...useShared(notices)];
  const isCovered = useShared(openDrawers).size > 0 && !isInDrawer;
  useLayoutEffect(() => {
    if (!isInDrawer) return;
    const own = Symbol();
    openDrawers.change(own, true);
    return () => openDrawers.change(own);
  }, [isInDrawer]);
  if (isCovered) return null;
  const { successes = [], others = [] } = Object.groupBy(all, ([, { tone }]) =>
    tone === "good" ? "successes" : "others",
  );
  return html`
    <div class="said" role="status">
      ${successes.slice(-4).map(([, { message }]) => html`<p>${cut(message, 400)}</p>`)}
    </div>
    ${
      others.length > 0 &&
      html`
      <div class="notices">${others.map(
        ([key, { tone, message, needsLogin, secret }]) => html`
        <div key=${key} class="note row ${tone}" role="alert">
          <p>${withCode(cut(message, 2000))} ${needsLogin && html`<${LoginLink} />`}</p>
          <button type="button" onClick=${() => dismiss(key)}>Dismiss</button>
          ${secret && html`<${CopyText} text=${secret} label="Copy secret" isShown />`}
        </div>`,
      )}
      </div>`
    }`;
}
