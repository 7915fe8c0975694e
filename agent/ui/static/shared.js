// State that outlives the components that show it.

import { useLayoutEffect, useState } from "./vendor/hooks.js";

/** A Map whose changes render each component that has called `useShared` with it. */
export class Shared extends Map {
  listeners = new Set();

  /** Sets an entry, or deletes it if `value` is undefined. */
  change(key, value) {
    if (value !== undefined) this.set(key, value);
    else if (!this.delete(key)) return;
    for (const listener of this.listeners) listener();
  }
}

export function useShared(shared) {
  const [, setCount] = useState(0);
  useLayoutEffect(() => {
    const listener = () => setCount((count) => count + 1);
    shared.listeners.add(listener);
    listener(); // a child's effect may have changed it already
    return () => shared.listeners.delete(listener);
  }, [shared]);
  return shared;
}
