// The page Alarms.

import { h } from "./dom.js";
import { ofAlarm, ofNodeAlarms } from "./findings.js";
import { count, dateTime } from "./format.js";
import { acknowledge } from "./orders.js";
import { button, card, empty, findingItem } from "./widgets.js";

/** @param {import("./types.js").Status} status */
export const alarmsPage = (status) => {
  const items = [
    ...status.alarms.map((alarm) => findingItem(ofAlarm(alarm), h("div.row", {},
      button("Acknowledge", () => acknowledge(alarm.id), `Acknowledge alarm ${alarm.id}`),
      h("small", {}, `Alarm ${alarm.id} · ${count(alarm.count, "event")} · ${dateTime(alarm.last_unix_ms)}`)))),
    ...ofNodeAlarms(status).map((it) => findingItem(it)),
  ];
  return card("Active alarms", null,
    items.length > 0 ? h("ul", {}, items) : empty("No alarm is active", "Alarms report lost data, corrupt replicas, refused writes, and stalled migrations or transactions."));
};
