// Unsaved changes. They are kept in the tab's session storage, so they survive navigation, a reload and a new login.

import { useLayoutEffect } from "./vendor/hooks.js";
import { site } from "./address.js";
import { dismiss, isShowingSecret } from "./notices.js";
import { html, link } from "./parts.js";
import { Shared, useShared } from "./shared.js";

/** By key: {title, address, changes}, and the stored object when the editing began: {base, version, existed}. */
const drafts = new Shared(JSON.parse(sessionStorage.getItem("drafts")));
const beingEdited = new Shared();
let [isStored, isStayingInTab] = [true, false];

drafts.listeners.add(() => {
  try {
    sessionStorage.setItem("drafts", JSON.stringify([...drafts]));
    isStored = true;
  } catch {
    sessionStorage.removeItem("drafts"); // the storage is full
    isStored = false;
  }
});

// A page cannot tell a reload from the closing of its tab, so the browser asks before both.
addEventListener("beforeunload", (event) => {
  if (isShowingSecret() || (drafts.size && !(isStayingInTab && isStored))) event.preventDefault();
});

/** Loads a page into this tab, which keeps its drafts. */
export function loadPage(address, { replace = true } = {}) {
  isStayingInTab = true;
  if (address === location.href) location.reload();
  else location[replace ? "replace" : "assign"](address);
}

export const draftTitles = () => [...drafts.values()].map((draft) => draft.title);

export function discardAllDrafts() {
  for (const key of [...drafts.keys()]) drafts.change(key);
}

const isEqual = (one, other) => JSON.stringify(one || null) === JSON.stringify(other || null);
const differing = (changes, from) =>
  Object.fromEntries(Object.entries(changes).filter(([field, value]) => !isEqual(value, from[field])));
const isEmpty = (object) => Object.keys(object).length === 0;

/**
 * The draft of one object. `id` identifies it, and `title` names it in a sentence. `stored` has the values of the
 * form's fields, and `version` is the object's ModifyIndex, or 0 if it does not exist. A part of an entry has the
 * entry's version, and says with `exists` whether it is there.
 *
 * Only the changed fields are kept, so that "Keep my changes" does not undo someone else's change of another field.
 */
export function useDraft({ id, title, stored, version, exists = version > 0 }) {
  const key = `${site} ${id}`;
  let draft = useShared(drafts).get(key);
  useLayoutEffect(() => {
    beingEdited.change(key, true);
    return () => beingEdited.change(key);
  }, [key]);
  // The user went on typing during a save, and the new version is the result of that save.
  if (draft?.sent && draft.version !== version && isEmpty(differing(draft.sent, stored))) {
    drafts.set(key, (draft = { ...draft, sent: undefined, base: stored, version, existed: exists }));
  }
  const isOvertaken = Boolean(draft) && draft.version !== version;
  const isDeleted = isOvertaken && draft.existed && !exists;
  const value = { ...(isDeleted ? draft.base : stored), ...draft?.changes };
  function replace(next) {
    dismiss(key);
    drafts.change(key, next && !isEmpty(next.changes) ? next : undefined);
  }
  const begun = {
    title,
    address: location.pathname + location.search,
    changes: {},
    base: stored,
    version,
    existed: exists,
  };
  return {
    key,
    title,
    value,
    /** The version for check-and-set. */
    version: draft?.version ?? version,
    isChanged: Boolean(draft),
    isOvertaken,
    isDeleted,
    set(fields) {
      const current = drafts.get(key) ?? begun;
      const changes = { ...current.changes, ...fields };
      replace({ ...current, changes: differing(changes, { ...current.base, ...current.sent }) });
    },
    discard: () => replace(),
    keep: () => replace({ ...begun, changes: differing(value, stored) }),
    /** Forgets what was saved. Returns false if there are newer changes. */
    saved() {
      const current = drafts.get(key);
      const isUntouched = !current || current.changes === draft?.changes;
      const changes = { ...current?.base, ...current?.changes };
      const sent = draft?.changes ?? {};
      drafts.change(key, isUntouched ? undefined : { ...current, sent, changes: differing(changes, value) });
      return isUntouched;
    },
  };
}

/** Links to the drafts whose editors are closed. */
export function UnsavedChanges() {
  const open = useShared(beingEdited);
  return [...useShared(drafts)]
    .filter(([key]) => !open.has(key))
    .map(
      ([key, { title, address }]) => html`
    <div key=${key} class="note row unsaved" role="status">
      <p>You have unsaved changes to ${link(address, title)}.</p>
      <button type="button" onClick=${() => drafts.change(key)}>Discard my changes</button>
    </div>`,
    );
}
