// The sign-in form, for clusters with users.

import { useCredentials } from "./api.js";
import { h, submitted } from "./dom.js";
import { forgetEvents } from "./events.js";
import { forgetHotKeys } from "./hot_keys.js";
import { forgetScan } from "./key_browser.js";
import { forgetKey } from "./keys.js";
import { forgetLocks } from "./locks.js";
import { refresh } from "./poll.js";
import { forgetSlowLog } from "./slow_log.js";
import { store, update } from "./store.js";
import { forgetTop } from "./top.js";
import { banner, brand, button, field } from "./widgets.js";

/** @param {Record<string, string>} fields */
const signIn = async (fields) => {
  const user = fields.user.trim() || "default";
  if (user.includes(":")) return update({ failure: "HTTP cannot carry a user name with a colon." });
  useCredentials(user, fields.password);
  // The previous user may have had other rights.
  forgetEvents();
  forgetHotKeys();
  forgetKey();
  forgetLocks();
  forgetScan();
  forgetSlowLog();
  forgetTop();
  update({ user, failure: "" });
  if (await refresh()) update({ signingIn: false });
};

export const signInPage = () => h("main.sign-in", {}, h("form.card.stack", { onsubmit: submitted(signIn) },
  brand(),
  h("div", {}, h("h1", {}, "Sign in"), h("p.muted", {}, `With a user of the cluster at ${location.host}.`)),
  !window.isSecureContext && banner("warn", "This connection has no TLS. Others on the network can read the password."),
  field("User", h("input", { name: "user", placeholder: "default", autocomplete: "username", autocapitalize: "off", spellcheck: "false" })),
  field("Password", h("input", { name: "password", type: "password", autocomplete: "current-password" })),
  store.failure && banner("bad", store.failure),
  h("button.primary", {}, "Sign in"),
  store.status && !store.user && button("Cancel", () => update({ signingIn: false }))));
