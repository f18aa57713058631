// Keeps the store up to date.

import { ApiError, explain, messageOf, request } from "./api.js";
import { adopt, record } from "./history.js";
import { redraw, store, update } from "./store.js";

const PAUSE_MS = 2000;
/** The node's samples are fewer than the polls, so taking them again keeps the charts cheap. */
const HISTORY_RELOAD_MS = 600000;
/** After this time without a status, the node's samples fill the gap. */
const GAP_MS = 20000;

let historyDueMs = 0;

const refreshHistory = async () => {
  if (document.hidden || Date.now() < historyDueMs) return;
  historyDueMs = Date.now() + GAP_MS;
  await request("admin/history").then((history) => {
    adopt(history, Date.now());
    historyDueMs = Date.now() + HISTORY_RELOAD_MS;
    update({ historyFailure: "" });
  }, (error) => update({ historyFailure: messageOf(error) }));
};

/** @type {(status: import("./types.js").Status) => Promise<void>} */
const refreshPlacement = async (status) => {
  if (store.placement && store.placement.epoch === status.epoch && !store.placementFailure) return;
  try {
    const placement = await request("admin/placement");
    // Second, so that it is not older than the epoch of the placement.
    const replicaCount = await request("admin/replicas");
    const pending = placement.moves.length;
    update({ placement, replicaCount, placementFailure: "", movesPeak: pending > 0 ? Math.max(store.movesPeak, pending) : 0 });
  } catch (error) {
    update({ placementFailure: messageOf(error) });
  }
};

let newest = 0;

/** Fetches the status once. Returns whether that succeeded. An answer that a later call has overtaken is dropped. */
export const refresh = async () => {
  const turn = ++newest;
  try {
    const status = await request("admin/cluster/status");
    if (turn !== newest) return false;
    record(status, Date.now());
    if (Date.now() - store.updatedMs > GAP_MS) historyDueMs = 0;
    update({ status, updatedMs: Date.now(), failure: "" });
    await Promise.all([refreshPlacement(status), refreshHistory()]);
    return true;
  } catch (error) {
    if (turn !== newest) return false;
    record(null, Date.now());
    const failure = explain(error, "+info or +@admin");
    if (error instanceof ApiError && error.unauthenticated) update({ signingIn: true, status: null, failure: store.user && "The user or the password is wrong, or the user is disabled." });
    else if (error instanceof ApiError && error.denied) update({ signingIn: true, status: null, failure });
    else update({ failure });
    return false;
  }
};

/**
 * Rests during sign-in, because each refused request counts as a denial.
 * @type {(loadPage: () => Promise<void>) => Promise<void>}
 */
export const poll = async (loadPage) => {
  try {
    if (!store.paused && !store.signingIn && (await refresh())) await loadPage();
    redraw();
  } finally {
    setTimeout(() => poll(loadPage), PAUSE_MS);
  }
};
