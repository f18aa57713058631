// The state that several pages share.

import { HISTORY_MS } from "./history.js";

/** Above the pause between polls plus the time that a node waits for a hung peer. */
const STALE_AFTER_MS = 7000;

export const store = {
  status: /** @type {?import("./types.js").Status} */ (null),
  /** The browser's clock when `status` arrived. */
  updatedMs: 0,
  /** Why the last poll failed. */
  failure: "",
  placement: /** @type {?import("./types.js").Placement} */ (null),
  replicaCount: /** @type {?import("./types.js").ReplicaCount} */ (null),
  placementFailure: "",
  /** Replica moves that were pending at once, since none was. */
  movesPeak: 0,
  historyFailure: "",
  /** The time that the charts cover. */
  spanMs: HISTORY_MS,
  paused: false,
  /** The name given at sign-in. */
  user: "",
  signingIn: false,
  /** The confirmation of the last order. */
  notice: "",
};

export const isStale = () => store.paused || store.failure !== "" || Date.now() - store.updatedMs > STALE_AFTER_MS;

/** Draws the page before it returns. */
export const redraw = () => void window.dispatchEvent(new Event("redraw"));

/** @type {(changes: Partial<typeof store>) => void} */
export const update = (changes) => {
  Object.assign(store, changes);
  redraw();
};
