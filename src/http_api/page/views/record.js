// What a key remembers of its jobs, and which requests it skips because of that.

import { actionButton } from "../dialog.js";
import { element, note, table } from "../elements.js";
import { correctionText, endText, isFailure, runId } from "../endings.js";
import { clockTime, counted } from "../text.js";
import { buttons, clientName } from "./parts.js";

/** Says which requests a key skips. The text is empty if it skips none. */
export function skipSentence(jobs) {
  const skipped = [];
  if (jobs?.highest?.sequence > 0)
    skipped.push(`a number below ${jobs.highest.sequence}`);
  if (jobs?.ids_total > 0) skipped.push("an id that has succeeded");
  if (!skipped.length) return "";
  return `Requests with ${skipped.join(" or ")} are skipped.`;
}

/** Returns one fact of the record, with the run or the request that it comes from. */
const recordTile = (title, value, job, ...details) =>
  element(
    "div",
    { class: "tile" },
    element("h2", {}, title),
    element("strong", {}, value),
    note([clientName(job.owner), `, ${clockTime(job.time)}`]),
    details,
  );

/** Returns the tile of the latest success. A correction changes what is skipped, but not the number that has run. */
function successTile(key, { latest_success, ids_total }, runs) {
  const { once, sequence, correction } = latest_success;
  const number = correction?.lowered_from ?? sequence;
  const parts = [
    number != null && `number ${number}`,
    once != null && `id ${once}`,
  ].filter(Boolean);
  let title = "Latest success";
  if (number != null) {
    title = "Deployed";
  } else if (once != null) {
    title = "Done";
  }
  const [latest] = runs;
  return recordTile(
    title,
    parts.join(", ") || clockTime(latest_success.time),
    latest_success,
    latest &&
      isFailure(latest.event) &&
      note(`A later run: ${endText(latest.event)}`, "bad"),
    ids_total > 0 && [
      note(`${counted(ids_total, "id")} done in all`),
      buttons(actionButton("forget id", key, { once })),
    ],
  );
}

/** Returns the tile of the number below which requests are skipped. If an operator has chosen it, the tile names that operator. */
function highestTile(key, highest) {
  const { sequence, correction } = highest;
  const isLowered = correction?.lowered_from != null;
  const source = isLowered
    ? { owner: correction.by || "an operator", time: correction.time }
    : highest;
  return recordTile(
    "Skips numbers below",
    sequence,
    source,
    isLowered && note(`lowered from ${correction.lowered_from}`),
    buttons(actionButton("forget number", key, { highest: sequence })),
  );
}

/** Returns a note if a correction has lowered the number that made the server skip this request. `jobs` is what its key remembers. */
export function correctedSkipNote({ sequence }, jobs) {
  const { lowered_from, lowered_to } = jobs?.highest?.correction ?? {};
  if (sequence == null || lowered_from == null) return null;
  const number = BigInt(sequence);
  if (number < BigInt(lowered_to) || number >= BigInt(lowered_from))
    return null;
  return note("It can run now, if you start it again.", "good");
}

/** Returns the tile of the latest skip. Only the `events` of the history have its reason. */
function skipTile(jobs, events) {
  const { latest_skip, skips_total } = jobs;
  const past = events.find((event) => event.skipped);
  return recordTile(
    "Latest skip",
    runId(latest_skip) || "no number or id",
    latest_skip,
    past && element("p", {}, endText(past.event)),
    correctedSkipNote(latest_skip, jobs),
    note(`the history has ${counted(skips_total, "skipped request")}`),
  );
}

/** A run whose success was removed is not in `jobs`, so its correction is only known from `runs`. */
function correctionBanners(jobs, runs) {
  const all = [
    ...runs.map(({ run }) => run),
    jobs?.latest_success,
    jobs?.highest,
  ];
  const corrections = all.map((run) => run?.correction).filter(Boolean);
  const texts = new Set(corrections.map(correctionText));
  return [...texts].map((text) =>
    element("p", { class: "banner" }, `Correction: ${text}`),
  );
}

/** Returns the section for the `jobs` of a key and the corrections of its latest `runs`, or nothing if it has neither. */
export function recordSection({ key, jobs }, runs, events) {
  const tiles = [
    jobs?.latest_success && successTile(key, jobs, runs),
    jobs?.highest?.sequence > 0 && highestTile(key, jobs.highest),
    jobs?.latest_skip && skipTile(jobs, events),
  ].filter(Boolean);
  const corrections = correctionBanners(jobs, runs);
  if (!tiles.length && !corrections.length) return null;
  return element(
    "section",
    { "data-id": "record", "aria-label": "What this key remembers" },
    element("div", { class: "tiles record" }, tiles),
    corrections,
  );
}

const RUN_COLUMNS = [
  { title: "Job", cell: ({ run }) => runId(run) },
  {
    title: "Result",
    cell: ({ event }) =>
      element("span", { class: isFailure(event) && "bad" }, endText(event)),
  },
  { title: "Client", cell: ({ event }) => clientName(event.owner) },
  { title: "End", cell: ({ time }) => clockTime(time), isNarrow: true },
];

/** Returns the table of the runs that have a number or an id, which the list of holds does not show. */
export const runsTable = (runs) =>
  table(
    "Recent runs",
    RUN_COLUMNS,
    runs.filter(({ run }) => runId(run)),
    { rowsShown: 5 },
  );
