// The jobs view: the latest runs and skips of each job key.

import { listPermitted } from "../api.js";
import { element, moment, note, table } from "../elements.js";
import { correctionText, endText, isFailure, resultKind } from "../endings.js";
import { badge } from "../icons.js";
import { visible } from "../names.js";
import { state } from "../state.js";
import {
  age,
  count,
  counted,
  lockDelayText,
  membersText,
  seconds,
} from "../text.js";
import { exactTime } from "../times.js";
import { pastJob, urlNote, versionNote, versionText } from "../versions.js";
import { blockerNote, loadBlockers } from "./blockers.js";
import {
  clientLink,
  heading,
  keyLink,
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
function resultCell({ runs, monitoring }) {
  const kind = resultKind(runs[0].event);
  // A success that is too long ago is no good news.
  const isOutdated = kind === "good" && monitoring?.is_overdue;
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
    badge(isOutdated ? "neutral" : kind, endText(runs[0].event)),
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
      note(lockDelayText(now)),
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
    note(lockDelayText(now)),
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

export const jobColumns = (blockers) => [
  { title: "Key", cell: (job) => keyLink(job.key) },
  {
    title: "Now",
    cell: (job) => [overdueCell(job), presentCell(job, blockers)],
    isOptional: true,
  },
  {
    title: "Last result",
    cell: (job) => [
      job.runs.length ? resultCell(job) : note("no result yet"),
      skipNotes(job.skips),
    ],
  },
  {
    title: "Last run",
    cell: ({ runs: [last] }) =>
      last && [moment(last.time), note(`took ${age(seconds(last.lasted))}`)],
    isNarrow: true,
  },
  { title: "Client", cell: jobClientCell },
  { title: "Runs, latest first", cell: ({ runs }) => runs.map(runMark) },
];

/** Says how many jobs there are, and which of them this page shows. The server lists those with a problem first. */
function jobsSummary({ jobs, total, problems_total }, { filter, offset }) {
  const first = Number(offset) + 1;
  const range =
    jobs.length > 0 &&
    jobs.length < total &&
    ` Showing ${count(first)} to ${count(first + jobs.length - 1)}.`;
  return element(
    "p",
    { id: "summary", class: "muted" },
    counted(total, "job"),
    filter && ` matching “${filter}”`,
    problems_total > 0 &&
      `, starting with ${count(problems_total)} that may need attention`,
    ".",
    range,
  );
}

const filterField = ({ filter }) =>
  element("input", {
    id: "filter",
    type: "search",
    value: filter,
    placeholder: "Filter by key",
    "aria-label": "Filter jobs by key",
    autocapitalize: "off",
    spellcheck: "false",
  });

const noJobsText = () =>
  element(
    "p",
    {},
    "No runs have been recorded yet. The server records every run of ",
    element("code", {}, "ticketlock lock KEY -- COMMAND"),
    ".",
  );

export const jobsView = {
  load: ({ prefix, filter, offset }) =>
    listPermitted("jobs", { prefix, search: filter, offset }),
  loadExtra() {
    const unusual = state.data.jobs.filter((job) => job.now?.is_unusual);
    return loadBlockers(unusual.map((job) => job.key));
  },
  render: (data, place, blockers) => [
    heading("Jobs", place, filterField(place)),
    scopeBanner(data.scope),
    data.total > 0 || place.filter ? jobsSummary(data, place) : noJobsText(),
    table("Jobs", jobColumns(blockers), data.jobs, { hasTitle: false }),
    pageLinks(place, nextOffset(place, data.jobs, data.total)),
  ],
};
