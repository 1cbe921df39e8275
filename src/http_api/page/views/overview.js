// The first screen: how busy the server is, and what needs attention.

import { scopeText } from "../actions.js";
import { call } from "../api.js";
import { element, note, table } from "../elements.js";
import { link, state } from "../state.js";
import {
  age,
  clockTime,
  count,
  describe,
  endText,
  freezeText,
  isManual,
  quoted,
  seconds,
  shownKey,
} from "../text.js";
import { graphs } from "./graphs.js";
import { heading, keyLink, scopeBanner, startTime } from "./parts.js";

const ROWS_SHOWN = 7;
/** A shorter wait needs no attention. */
const LONG_WAIT_SECONDS = 60;

const waitingText = ({ waiters_total }) =>
  waiters_total > 0 ? `; ${count(waiters_total)} waiting` : "";

/** Returns all that needs attention, the most urgent first. Each key only appears for its first reason. */
function findings(data) {
  const found = [];
  const seen = new Set();
  const add = (keys, finding) => {
    if (!keys.some((key) => seen.has(key)))
      found.push({
        subject: keys.map((key) => element("div", {}, keyLink(key))),
        ...finding,
      });
    for (const key of keys) seen.add(key);
  };
  const addEnded = (what, { event, time }) =>
    add([event.key], {
      what,
      kind: "bad",
      text: `${describe(event)}: ${endText(event)}`,
      when: clockTime(time),
    });
  // `client` is the holder or waiter of the row whose start is shown.
  const addOngoing = (row, { what, kind, client, text }) =>
    add([row.key], {
      what,
      kind,
      text: text + waitingText(row),
      when: `since ${startTime(client.held ?? client.waited)}`,
    });
  for (const { keys } of data.deadlocks)
    add(keys, {
      what: "Deadlock",
      kind: "bad",
      text: "The holders of these keys wait for each other.",
      when: "now",
    });
  for (const row of data.unusual) {
    if (!row.holder) continue;
    addOngoing(row, {
      what: "Unusual hold",
      kind: "bad",
      client: row.holder,
      text: `${describe(row.holder)} for ${age(seconds(row.holder.held))}, usually ${age(seconds(row.usual_hold))}`,
    });
  }
  for (const run of data.failed_jobs) addEnded("Failed job", run);
  for (const freeze of data.freezes) {
    const { prefix, is_exact } = freeze;
    const folder = element(
      "a",
      { class: "key", href: link({ view: "locks", prefix }) },
      shownKey(prefix) || scopeText(prefix),
    );
    add([], {
      what: "Freeze",
      kind: "frozen",
      subject: is_exact ? keyLink(prefix) : folder,
      text: freezeText(freeze),
      when: "now",
    });
  }
  for (const loss of data.losses) addEnded("Lost lock", loss);
  for (const row of data.manual) {
    const manual = [row.holder, row.waiter].find(
      (client) => client && isManual(client),
    );
    const text = manual
      ? `${describe(manual)}, until ${clockTime(manual.metadata.until)}`
      : "A request by hand waits in the queue";
    addOngoing(row, {
      what: "Held by hand",
      kind: "manual",
      client: manual ?? row.holder ?? row.waiter,
      text,
    });
  }
  for (const row of data.longest_waits) {
    const isLong = seconds(row.waiter?.waited) >= LONG_WAIT_SECONDS;
    if (!isLong || row.freeze) continue;
    addOngoing(row, {
      what: "Long wait",
      kind: "",
      client: row.waiter,
      text: row.holder ? `held by ${describe(row.holder)}` : "not held",
    });
  }
  return found;
}

const FINDING_COLUMNS = [
  {
    title: "What",
    cell: (row) => element("span", { class: `badge ${row.kind}` }, row.what),
    isNarrow: true,
  },
  { title: "Key", cell: (row) => row.subject, isWide: true },
  { title: "Details", cell: (row) => row.text },
  { title: "When", cell: (row) => row.when, isNarrow: true },
];

/** Returns the tile with the numbers of holders and waiters. Each number links to the list of locks in the matching order. */
function totals(
  { holders_total, waiters_total, are_totals_exact },
  { prefix },
) {
  const total = (number, label, order) => [
    element(
      "strong",
      {},
      element(
        "a",
        { href: link({ view: "locks", prefix, order }) },
        `${count(number)}${are_totals_exact ? "" : "+"} ${label}`,
      ),
    ),
    note(`see the ${order === "held" ? "longest holds" : "longest queues"}`),
  ];
  return element(
    "div",
    { class: "tile" },
    element("h2", {}, "Now"),
    total(holders_total, "holding", "held"),
    total(waiters_total, "waiting", "waiters"),
  );
}

/** Returns the section that tells a new user how to take a lock. */
function firstSteps({ prefix }) {
  const token = state.server.has_access_file ? "TICKETLOCK_TOKEN=… " : "";
  return element(
    "section",
    { class: "tile welcome", "aria-label": "Take a lock" },
    element("h2", {}, "Take a lock"),
    element(
      "p",
      {},
      "Nobody holds or waits for a lock. Run this in two terminals, and the second one waits here for the first:",
    ),
    element(
      "pre",
      { tabindex: 0 },
      `${token}ticketlock lock ${quoted(`${prefix}demo`)} --endpoint ${quoted(location.origin)} -- sleep 60`,
    ),
  );
}

/** Returns the table of the findings, or a banner if there are none. */
function attention(found, { are_lists_exact }) {
  const partial =
    !are_lists_exact &&
    "There are too many keys to compare all waits. A longer prefix makes this list exact.";
  if (!found.length)
    return element(
      "p",
      { class: "banner good" },
      "Nothing needs attention: no deadlock, unusual hold, failed job, freeze or lost lock. ",
      partial,
    );
  return table("Needs attention", FINDING_COLUMNS, found, {
    rowsShown: ROWS_SHOWN,
    footer: partial,
  });
}

export const overviewView = {
  load: ({ prefix }) => call("overview", { prefix }),
  render(data, place) {
    const found = findings(data);
    const isUnused =
      !found.length &&
      !data.keys.length &&
      data.activity.every((interval) => interval.grants === "0");
    return [
      heading("Overview", place),
      scopeBanner(data.scope),
      element(
        "div",
        { class: "tiles" },
        totals(data, place),
        graphs(data.activity),
      ),
      isUnused ? firstSteps(place) : attention(found, data),
    ];
  },
};
