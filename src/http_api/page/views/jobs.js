// The latest runs and skips of each key that has recorded some.

import { call } from "../api.js";
import { element, note, table } from "../elements.js";
import { correctionText, endText, isFailure, runId } from "../endings.js";
import { badge } from "../icons.js";
import { state } from "../state.js";
import {
  age,
  clockTime,
  count,
  membersText,
  seconds,
  visible,
} from "../text.js";
import { blockerNote, loadBlockers } from "./blockers.js";
import {
  clientLink,
  heading,
  keyLink,
  nextOffset,
  pageLinks,
  scopeBanner,
  urlNote,
} from "./parts.js";

const RUN_SIGNS = { bad: "✕", good: "✓", neutral: "–" };

function resultKind(event) {
  if (isFailure(event)) return "bad";
  if (event.revoked) return "neutral";
  return event.outcome?.status === "OUTCOME_STATUS_SUCCESS"
    ? "good"
    : "neutral";
}

/** Returns the sign for the result of one run. Its tooltip has the details. */
function runMark({ event, time, run }) {
  const details = [endText(event), membersText(run.members)].filter(Boolean);
  const label = visible(`${clockTime(time)}: ${details.join("; ")}`);
  const kind = resultKind(event);
  return element(
    "span",
    { class: `mark ${kind}`, role: "img", "aria-label": label, title: label },
    RUN_SIGNS[kind],
  );
}

/** Describes the latest run, which is the first of `runs`. This also describes an earlier failure, and the corrections of all runs. */
function resultCell(runs) {
  const failure = runs.find((run) => isFailure(run.event));
  const earlier = failure &&
    failure !== runs[0] && [
      note(
        `earlier, ${clockTime(failure.time)}: ${endText(failure.event)}`,
        "minor",
      ),
      urlNote(failure.event),
    ];
  const corrections = runs.map(({ run }) => run.correction).filter(Boolean);
  return [
    badge(resultKind(runs[0].event), endText(runs[0].event)),
    note(runId(runs[0].run)),
    note(membersText(runs[0].run.members)),
    earlier,
    corrections.map((correction) => note(correctionText(correction))),
  ];
}

/** Describes the latest skip and the latest miss. A skip is routine, so it must not hide a wait that has timed out. */
function skipNotes(skips) {
  const latest = [
    skips.find((past) => past.skipped),
    skips.find((past) => past.missed),
  ];
  return skips
    .filter((past) => latest.includes(past))
    .map(({ event, time, skipped, missed }) => {
      const parts = [clockTime(time), runId(skipped ?? missed), endText(event)];
      return note(parts.filter(Boolean).join(", "));
    });
}

/** Says whether a job runs or waits now, and for how long. */
function presentCell({ key, now }, blockers) {
  if (!now) return null;
  const { holder, waiter, waiters_total, is_unusual, usual_hold, freeze } = now;
  if (!holder)
    return [
      badge("waiting", `waiting for ${age(seconds(waiter?.waited))}`),
      freeze && note("frozen", "frozen"),
    ];
  return [
    badge(
      is_unusual ? "bad" : "running",
      `running for ${age(seconds(holder.held))}`,
    ),
    is_unusual && note(`usually ${age(seconds(usual_hold))}`, "bad minor"),
    blockerNote(blockers, key),
    waiters_total > 0 && note(`${count(waiters_total)} waiting`, "minor"),
  ];
}

/** Describes the client of the present run, or else that of the latest one. */
function jobClientCell({ now, runs, skips }) {
  const present = now?.holder ?? now?.waiter;
  const client = present ?? runs[0]?.event ?? skips[0]?.event;
  return (
    client && [
      present && "now: ",
      clientLink(client.owner),
      note(client.metadata.command ?? ""),
      urlNote(client),
    ]
  );
}

const JOB_KEY_COLUMN = { title: "Key", cell: (job) => keyLink(job.key) };
const LAST_RESULT_COLUMN = {
  title: "Last result",
  cell: ({ runs, skips }) => [
    runs.length ? resultCell(runs) : note("none yet"),
    skipNotes(skips),
  ],
};
const RUNS_COLUMN = {
  title: "Runs, latest first",
  cell: ({ runs }) => runs.map(runMark),
  isMinor: true,
};
/** The columns for a search, which does not tell what runs now. */
export const FOUND_JOB_COLUMNS = [
  JOB_KEY_COLUMN,
  LAST_RESULT_COLUMN,
  RUNS_COLUMN,
];

const jobColumns = (blockers) => [
  JOB_KEY_COLUMN,
  { title: "Now", cell: (job) => presentCell(job, blockers) },
  LAST_RESULT_COLUMN,
  {
    title: "Ended",
    cell: ({ runs: [last] }) =>
      last && [
        clockTime(last.time),
        note(`after ${age(seconds(last.lasted))}`),
      ],
    isNarrow: true,
    isMinor: true,
  },
  { title: "Client", cell: jobClientCell, isMinor: true },
  RUNS_COLUMN,
];

/** Returns the jobs that run or wait now, and then the others. */
function currentFirst(current, jobs) {
  const keys = new Set(current.map((job) => job.key));
  return [...current, ...jobs.filter((job) => !keys.has(job.key))];
}

export const jobsView = {
  load: ({ prefix, offset }) => call("jobs", { prefix, offset }),
  loadExtra() {
    const unusual = state.data.current.filter((job) => job.now?.is_unusual);
    return loadBlockers(unusual.map((job) => job.key));
  },
  render: ({ jobs, current, without_runs, total, scope }, place, blockers) => [
    heading("Jobs", place),
    scopeBanner(scope),
    table(
      "Jobs",
      jobColumns(blockers),
      currentFirst(current, [...jobs, ...without_runs]),
      {
        hasTitle: false,
      },
    ) ??
      element(
        "p",
        {},
        "No run is recorded yet. The server records each run of ",
        element("code", {}, "ticketlock lock KEY -- COMMAND"),
        ".",
      ),
    pageLinks(place, nextOffset(place, jobs, total)),
  ],
};
