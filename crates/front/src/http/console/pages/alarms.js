// The page Alarms.

import { h } from "./dom.js";
import { findings, ofAlarm, ofNodeAlarms } from "./findings.js";
import { count, dateTime } from "./format.js";
import { acknowledge } from "./orders.js";
import { button, card, empty, findingItem } from "./widgets.js";

/** @param {import("./types.js").Status} status */
export const alarmsPage = (status) => {
  const causes = findings(status, []);
  /** @type {(alarm: import("./findings.js").Finding) => import("./findings.js").Finding} */
  const withCause = (alarm) => {
    const cause = causes.find(({ effects = [] }) => effects.some((it) => it.title === alarm.title));
    return cause ? { ...alarm, detail: `${cause.title}. ${alarm.detail}`, advice: cause.advice, runbook: cause.runbook } : alarm;
  };
  const items = [
    ...status.alarms.map((alarm) => findingItem(withCause(ofAlarm(alarm)), h("div.row", {},
      button("Acknowledge", () => acknowledge(alarm.id), `Acknowledge alarm ${alarm.id}`),
      h("small", {}, `Alarm ${alarm.id} · ${count(alarm.count, "event")} · ${dateTime(alarm.last_unix_ms)}`)))),
    ...ofNodeAlarms(status).map((it) => findingItem(withCause(it))),
  ];
  return card("Active alarms", null,
    items.length > 0 ? h("ul", {}, items) : empty("No alarm is active", "Alarms report lost data, corrupt replicas, refused writes, and stalled migrations or transactions."));
};
