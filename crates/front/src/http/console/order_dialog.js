// Takes an order through its dry run and its confirmation.

import { ApiError, explain, request } from "./api.js";
import { focus, h } from "./dom.js";
import { clock } from "./format.js";
import { refresh } from "./poll.js";
import { redraw, update } from "./store.js";
import { banner, field } from "./widgets.js";

/**
 * @typedef {object} Order
 * @property {string} title
 * @property {string} verb
 * @property {string} effect
 * @property {string} path
 * @property {object} body
 * @property {number[]} [nodes] The choices for `body.node`.
 * @property {(answer: any) => string} [refusal] Why an answered order has changed nothing; empty if it has taken effect.
 * @property {(plan: any) => import("./dom.js").View} [showPlan] Absent if the order has no dry run.
 */

/** @typedef {{order: Order, phase: "planning" | "planned" | "sending" | "failed", plan?: object, failure?: string}} Attempt */

/**
 * Each dry run has its own object, so a late answer cannot pass for the plan of another order.
 * @type {?Attempt}
 */
let current = null;

const element = () => /** @type {HTMLDialogElement} */ (document.querySelector("dialog"));

/** @param {Order} order */
const dryRun = async (order) => {
  const attempt = (current = /** @type {Attempt} */ ({ order, phase: "planning" }));
  redraw();
  try {
    const plan = order.showPlan && (await request(order.path, { ...order.body, dry_run: true }));
    Object.assign(attempt, { phase: "planned", plan });
  } catch (error) {
    Object.assign(attempt, { phase: "failed", failure: `${explain(error, "+@admin")} Nothing was changed.` });
  }
  redraw();
};

/**
 * A failed order is never sent again from here: a second "add" would add a second shard.
 * @param {Attempt} attempt
 */
const send = async (attempt) => {
  attempt.phase = "sending";
  redraw();
  try {
    const answer = await request(attempt.order.path, attempt.order.body);
    const detail = attempt.order.refusal && attempt.order.refusal(answer);
    if (detail) throw new ApiError({ detail, outcome: "rejected" });
    if (current === attempt) element().close();
    update({ notice: `Accepted at ${clock(Date.now())}: ${attempt.order.title.toLowerCase()}.`, paused: false });
  } catch (error) {
    const rejected = error instanceof ApiError && !error.mayHaveApplied;
    const outcome = rejected ? "Nothing was changed." : "The order may have been applied. Check the cluster before you repeat it.";
    current = { ...attempt, phase: "failed", failure: `${explain(error, "+@admin")} ${outcome}` };
    redraw();
    // The user may have closed the dialog meanwhile.
    if (!element().open) element().showModal();
    focus("dialog .cancel");
  }
  await refresh();
};

/** @param {Order} order */
export const openOrder = (order) => {
  // Drops the previous order's choice of a node.
  current = null;
  update({ notice: "" });
  dryRun(order);
  element().showModal();
};

/** @param {Attempt} attempt */
const content = (attempt) => {
  const { order, phase, plan, failure } = attempt;
  /** @param {{target: HTMLSelectElement}} event */
  const onchange = ({ target }) => dryRun({ ...order, body: { ...order.body, node: Number(target.value) } });
  return h("div.stack", {},
    h("h2", { id: "order-title" }, order.title),
    h("p.muted", {}, order.effect),
    order.nodes && field("New leader",
      h("select", { onchange, disabled: phase === "sending" }, order.nodes.map((value) => h("option", { value }, `Node ${value}`)))),
    order.showPlan && !failure && h("section.plan.stack", { "aria-live": "polite" },
      h("h3", {}, "Dry run"), plan ? order.showPlan(plan) : h("p.muted", {}, "Planning…")),
    failure && banner("bad", failure),
    h("footer.row", {},
      h("button.cancel", { onclick: () => element().close() }, phase === "sending" || failure ? "Close" : "Cancel"),
      h("button.primary", { disabled: phase !== "planned", onclick: () => send(attempt) }, phase === "sending" ? "Sending…" : order.verb)));
};

export const orderDialog = () => h("dialog", { "aria-labelledby": "order-title" }, current && content(current));
