// The jobs view: the latest runs and skips of each job key.

import { listPermitted } from "../api.js";
import { element, moment, note, table } from "../elements.js";
import {
  correctionText,
  endText,
  isFailure,
  isTooLow,
  resultKind,
} from "../endings.js";
import { badge } from "../icons.js";
import { visible } from "../names.js";
import { state } from "../state.js";
import { age, count, membersText, seconds } from "../text.js";
import { exactTime } from "../times.js";
import { pastJob, urlNote, versionNote, versionText } from "../versions.js";
import { blockerNote, loadBlockers } from "./blockers.js";
import {
  clientLink,
  heading,
  keyLink,
  mayBeCutOff,
  nextOffset,
  overdueText,
  pageLinks,
  scopeBanner,
} from "./parts.js";

const RUN_SIGNS = { bad: "✕", good: "✓", neutral: "–" };

/** Returns the sign for the result of one run. Its tooltip has the details. */
function runMark({ event, time, run }) {
  const details = [
    endText(event),
    versionText(pastJob({ event, run })),
    membersText(run.members),
  ].filter(Boolean);
  const label = visible(`${exactTime(time)}: ${details.join("; ")}`);
  const kind = resultKind(event);
  return element(
    "span",
    { class: `mark ${kind}`, role: "img", "aria-label": label, title: label },
    RUN_SIGNS[kind],
  );
}

/** Describes the latest run, which is the first of `runs`. Also mentions an earlier failure, and any corrections. */
function resultCell(runs) {
  const failure = runs.find((run) => isFailure(run.event));
  const earlier =
    failure &&
    failure !== runs[0] &&
    note([
      "earlier (",
      moment(failure.time),
      `): ${endText(failure.event)}`,
      urlNote(failure.event),
    ]);
  const corrections = runs.map(({ run }) => run.correction).filter(Boolean);
  return [
    badge(resultKind(runs[0].event), endText(runs[0].event)),
    versionNote(pastJob(runs[0])),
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
    .map((past) => {
      const parts = [versionText(pastJob(past)), endText(past.event)];
      return note([
        past.skipped ? "latest skip" : "latest miss",
        " (",
        moment(past.time),
        "): ",
        parts.filter(Boolean).join(", "),
      ]);
    });
}

const overdueCell = ({ monitoring }) =>
  monitoring?.is_overdue && [
    badge("bad", "overdue"),
    note(overdueText(monitoring)),
  ];

/** Says whether a job runs or waits now, and for how long. */
function presentCell({ key, now }, blockers) {
  if (!now) return null;
  const { holder, waiter, waiters_total, is_unusual, usual_hold, freeze } = now;
  if (!holder)
    return [
      badge("waiting", `waiting for ${age(seconds(waiter?.waited))}`),
      freeze && note("frozen", "frozen"),
      waiter && versionNote(waiter),
    ];
  return [
    badge(
      is_unusual ? "bad" : "running",
      `running for ${age(seconds(holder.held))}`,
    ),
    is_unusual && note(`usually ${age(seconds(usual_hold))}`, "bad"),
    versionNote(holder),
    blockerNote(blockers, key),
    waiters_total > 0 && note(`${count(waiters_total)} waiting`),
  ];
}

/** Describes the job's current holder or waiter, or else the client of its latest run or skip. */
function jobClientCell({ now, runs, skips }) {
  const present = now?.holder ?? now?.waiter;
  const client = present ?? runs[0]?.event ?? skips[0]?.event;
  return (
    client && [
      present && (now.holder ? "now: " : "waiting: "),
      clientLink(client.owner),
      note(client.metadata.command ?? ""),
    ]
  );
}

const JOB_KEY_COLUMN = { title: "Key", cell: (job) => keyLink(job.key) };
const LAST_RESULT_COLUMN = {
  title: "Last result",
  cell: ({ runs, skips }) => [
    runs.length ? resultCell(runs) : note("no result yet"),
    skipNotes(skips),
  ],
};
const RUNS_COLUMN = {
  title: "Runs, latest first",
  cell: ({ runs }) => runs.map(runMark),
};
/** The columns for search results, which do not include a job's current state. */
export const FOUND_JOB_COLUMNS = [
  JOB_KEY_COLUMN,
  LAST_RESULT_COLUMN,
  RUNS_COLUMN,
];

const jobColumns = (blockers) => [
  JOB_KEY_COLUMN,
  {
    title: "Now",
    cell: (job) => [overdueCell(job), presentCell(job, blockers)],
    isOptional: true,
  },
  LAST_RESULT_COLUMN,
  {
    title: "Last run",
    cell: ({ runs: [last] }) =>
      last && [moment(last.time), note(`took ${age(seconds(last.lasted))}`)],
    isNarrow: true,
  },
  { title: "Client", cell: jobClientCell },
  RUNS_COLUMN,
];

/**
 * True if a job has had a miss since its last run. Misses are ignored while it is running, because other hosts can time
 * out while one of them runs it.
 */
function hasMissed({ now, runs: [last], skips }) {
  const miss = skips.find((past) => past.missed);
  if (!miss || now?.holder) return false;
  return !last || Date.parse(miss.time) > Date.parse(last.time);
}

/** True if a request was skipped for a sequence number that was too low since the job's last run. */
function skipsNumbers({ runs: [last], skips }) {
  const skip = skips.find(({ event }) => isTooLow(event));
  return Date.parse(skip?.time) >= Date.parse(last?.time);
}

/** The groups by which jobs are sorted, most urgent first. A job belongs to the first group that it matches. */
const JOB_GROUPS = [
  (job) => job.monitoring?.is_overdue,
  (job) => job.now?.is_unusual,
  (job) => job.runs.length > 0 && isFailure(job.runs[0].event),
  hasMissed,
  skipsNumbers,
  (job) => job.now,
  () => true,
];

/** Returns each job once: those with a problem, then those that run or wait, and then the others. */
function problemsFirst({ overdue, current, jobs, without_runs }) {
  const byKey = new Map();
  for (const job of [...overdue, ...current, ...jobs, ...without_runs])
    byKey.set(job.key, { ...job, ...byKey.get(job.key) });
  const group = (job) => JOB_GROUPS.findIndex((matches) => matches(job));
  return [...byKey.values()].sort((a, b) => group(a) - group(b));
}

/** Names the lists that only the first page has, if the server may have truncated them. */
function truncationText({ overdue, current, without_runs }) {
  const kinds = [
    mayBeCutOff(overdue) && "overdue jobs",
    mayBeCutOff(current) && "running or waiting jobs",
    mayBeCutOff(without_runs) && "jobs that have never run",
  ].filter(Boolean);
  return (
    kinds.length > 0 &&
    `This list may not show all ${kinds.join(", or all ")}. Filter by a longer prefix to see the others.`
  );
}

export const jobsView = {
  load: ({ prefix, offset }) => listPermitted("jobs", { prefix, offset }),
  loadExtra() {
    const unusual = state.data.current.filter((job) => job.now?.is_unusual);
    return loadBlockers(unusual.map((job) => job.key));
  },
  render: (data, place, blockers) => [
    heading("Jobs", place),
    scopeBanner(data.scope),
    table("Jobs", jobColumns(blockers), problemsFirst(data), {
      hasTitle: false,
      footer: truncationText(data),
    }) ??
      element(
        "p",
        {},
        "No runs have been recorded yet. The server records every run of ",
        element("code", {}, "ticketlock lock KEY -- COMMAND"),
        ".",
      ),
    pageLinks(place, nextOffset(place, data.jobs, data.total)),
  ],
};
