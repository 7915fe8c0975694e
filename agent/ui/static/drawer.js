// A panel at the side. The browser keeps the focus in it, and Escape closes it.

import { useLayoutEffect, useRef } from "./vendor/hooks.js";
import { Notices } from "./notices.js";
import { html } from "./parts.js";

export function Drawer({ title, close, children }) {
  const dialog = useRef();
  useLayoutEffect(() => {
    const opener = document.activeElement;
    dialog.current.showModal();
    return () => setTimeout(() => opener?.focus({ preventScroll: true }));
  }, []);
  return html`
    <dialog ref=${dialog} aria-label=${title} onClose=${close}>
      <div class="head"><h2>${title}</h2><button onClick=${close}>Close</button></div>
      <div class="stack"><${Notices} isInDrawer />${children}</div>
    </dialog>`;
}
