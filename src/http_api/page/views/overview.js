// The first screen: what needs attention, and how busy the server is.

import { call, listPermitted } from "../api.js";
import { element, moment, note, table } from "../elements.js";
import { endText } from "../endings.js";
import { badge, icon } from "../icons.js";
import { quoted } from "../names.js";
import { hasFailedServer } from "../servers.js";
import { link, proposedPrefix, state } from "../state.js";
import { count, freezeText, isFree } from "../text.js";
import { pastJob, versionCell } from "../versions.js";
import { blockerNote, loadBlockers } from "./blockers.js";
import { findingKeys, findings, mayLackFindings } from "./findings.js";
import { graphs } from "./graphs.js";
import {
  frozenKeys,
  heading,
  keyLink,
  mayBeCutOff,
  scopeBanner,
} from "./parts.js";
import { correctedSkipNote } from "./record.js";

/** The minimum height of a row. Dividing the window's height by it gives enough rows to fill the window. */
const ROW_PIXELS_MIN = 36;
/** The details of a key need a request of their own, so only the first keys of a list get them. */
const KEYS_DETAILED = 5;

const findingColumns = (blockers) => [
  { title: "Type", cell: (row) => badge(row.kind, row.what), isNarrow: true },
  { title: "Key", cell: findingKeys },
  {
    title: "Details",
    cell: (row) => [row.text, blockerNote(blockers, row.keys[0])],
  },
  { title: "When", cell: (row) => row.when, isNarrow: true },
];

/**
 * Returns a short list for the sidebar, where a long list of findings cannot push it out of view. `none` is the text
 * for an empty list.
 */
function sideList(title, kind, items, none) {
  const list = element(
    "ul",
    {},
    items.map((item) => element("li", {}, item)),
  );
  return element(
    "section",
    { class: "tile side", "aria-label": title },
    element("h2", { class: items.length > 0 && kind }, icon(kind), title),
    items.length ? list : note(none),
  );
}

/** Returns the item that ends a list in the sidebar if the server may have truncated it. `view` has the others. */
const cutOffItems = (rows, view) =>
  mayBeCutOff(rows)
    ? [
        note(
          `Only the first ${rows.length} are shown. See the ${view} view for all of them.`,
        ),
      ]
    : [];

const freezeItem = (freeze) => [frozenKeys(freeze), note(freezeText(freeze))];

/** Returns the list item for a skipped job. The optional map `locks` has the details of some keys. */
const skipItem = ({ event, skipped, time }, locks) => [
  keyLink(event.key),
  " ",
  versionCell(pastJob({ event, skipped })),
  note([moment(time), `, ${endText(event)}`]),
  correctedSkipNote(skipped, locks?.get(event.key)?.jobs),
];

const emptyPoolItem = ({ key, capacity, out_total, waiters_total }) => [
  keyLink(key),
  note(
    `0 of ${count(capacity)} free, ${count(out_total)} out of service, ${count(waiters_total)} waiting`,
  ),
];

/** Returns the list of the pools in which a request would have to wait. `listed` is missing until the pools are loaded. */
function emptyPools(listed) {
  const { pools, total } = listed ?? { pools: [] };
  const items = pools.filter((pool) => !isFree(pool)).map(emptyPoolItem);
  if (total > pools.length)
    items.push(note(`Only the first ${pools.length} pools were checked.`));
  return sideList("Exhausted pools", "waiting", items, listed ? "None." : "…");
}

/** Returns the tile with the numbers of holders and waiters. Each has a link to the list of locks in the matching order. */
function totals(
  { holders_total, waiters_total, are_totals_exact },
  { prefix },
) {
  const total = (number, label, order) => [
    element(
      "strong",
      {},
      `${count(number)}${are_totals_exact ? "" : "+"} ${label}`,
    ),
    note(
      element(
        "a",
        { href: link({ view: "locks", prefix, order }) },
        order === "held" ? "longest holds" : "longest queues",
      ),
    ),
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
  const key = `${proposedPrefix("inspect", prefix)}demo`;
  const token = state.server.has_access_file ? "TICKETLOCK_TOKEN=… " : "";
  return element(
    "section",
    { class: "tile welcome", "aria-label": "Take a lock" },
    element("h2", {}, "Take a lock"),
    element(
      "p",
      {},
      "No locks are in use. Run this command in two terminals to see the second one wait for the first:",
    ),
    element(
      "pre",
      { tabindex: 0 },
      `${token}ticketlock lock ${quoted(key)} --endpoint ${quoted(location.origin)} -- sleep 60`,
    ),
    token &&
      note("If you have run ticketlock join, omit the token and endpoint."),
  );
}

/** Returns the table of the findings, or a banner if there are none. */
function attention(found, data, blockers) {
  const partial =
    mayLackFindings(data) &&
    "This list may be incomplete because there are too many keys for the server to check or list them all. Filter by a longer prefix to narrow the search.";
  if (!found.length)
    return element(
      "p",
      { class: "banner good" },
      state.server.warnings.length || hasFailedServer()
        ? "No key needs attention"
        : "Nothing needs attention",
      ": no deadlocks, unusual holds, lost locks, or failed or overdue jobs. ",
      partial,
    );
  return table("Needs attention", findingColumns(blockers), found, {
    rowsShown: Math.ceil(
      document.documentElement.clientHeight / ROW_PIXELS_MIN,
    ),
    footer: partial,
  });
}

/** Returns a map from the first `KEYS_DETAILED` of these keys to their details. */
async function loadDetails(keys) {
  const load = async (key) => {
    const { lock } = await call("report", { key });
    return [key, lock];
  };
  return new Map(await Promise.all(keys.slice(0, KEYS_DETAILED).map(load)));
}

export const overviewView = {
  load: ({ prefix }) => listPermitted("overview", { prefix }),
  async loadExtra({ prefix }) {
    const { unusual, skipped_jobs, manual } = state.data;
    const [pools, blockers, skippedLocks, manualLocks] = await Promise.all([
      listPermitted("pools", { prefix }),
      loadBlockers(unusual.map((row) => row.key)),
      loadDetails(skipped_jobs.map(({ event }) => event.key)),
      loadDetails(manual.map((row) => row.key)),
    ]);
    return { pools, blockers, skippedLocks, manualLocks };
  },
  render(data, place, extra) {
    const found = findings(data, extra?.manualLocks);
    const isUnused =
      !found.length &&
      !state.server.warnings.length &&
      !data.keys.length &&
      data.activity.every((interval) => interval.grants === "0");
    return [
      heading("Overview", place),
      scopeBanner(data.scope),
      element(
        "div",
        { class: "columns" },
        isUnused ? firstSteps(place) : attention(found, data, extra?.blockers),
        element(
          "div",
          { class: "sides" },
          sideList(
            "Freezes",
            "frozen",
            [
              ...data.freezes.map(freezeItem),
              ...cutOffItems(data.freezes, "Freezes"),
            ],
            "Nothing is frozen.",
          ),
          sideList(
            "Skipped deployments",
            "skipped",
            [
              ...data.skipped_jobs.map((skip) =>
                skipItem(skip, extra?.skippedLocks),
              ),
              ...cutOffItems(data.skipped_jobs, "Jobs"),
            ],
            "None in the last 24 hours.",
          ),
          emptyPools(extra?.pools),
        ),
      ),
      element(
        "div",
        { class: "tiles" },
        totals(data, place),
        graphs(data.activity),
      ),
    ];
  },
};
