// The latest runs of each key that has recorded some.

import { call } from "../api.js";
import { element, note, table } from "../elements.js";
import {
  age,
  clockTime,
  endText,
  isFailure,
  seconds,
  visible,
} from "../text.js";
import {
  clientLink,
  heading,
  keyLink,
  nextOffset,
  pageLinks,
  scopeBanner,
} from "./parts.js";

const runId = ({ once, sequence }) =>
  [once != null && `once ${once}`, sequence != null && `sequence ${sequence}`]
    .filter(Boolean)
    .join(", ");

/** Returns the sign for the result of one run. Its tooltip has the details. */
function runMark({ event, time }) {
  const label = visible(`${clockTime(time)}: ${endText(event)}`);
  let kind = "";
  let sign = "–";
  if (isFailure(event)) {
    kind = "bad";
    sign = "✕";
  } else if (event.outcome?.status === "OUTCOME_STATUS_SUCCESS") {
    kind = "good";
    sign = "✓";
  }
  return element(
    "span",
    { class: `mark ${kind}`, role: "img", "aria-label": label, title: label },
    sign,
  );
}

/** Describes the latest run, which is the first of `runs`. If it has not failed, this also describes the latest failure. */
function resultCell(runs) {
  const failure = runs.find((run) => isFailure(run.event));
  const earlier =
    failure &&
    failure !== runs[0] &&
    note(`earlier, ${clockTime(failure.time)}: ${endText(failure.event)}`);
  return [
    element(
      "span",
      { class: failure === runs[0] && "bad" },
      endText(runs[0].event),
    ),
    note(runId(runs[0].run)),
    earlier,
  ];
}

const JOB_COLUMNS = [
  { title: "Key", cell: ([last]) => keyLink(last.event.key) },
  { title: "Last result", cell: resultCell, isWide: true },
  {
    title: "Ended",
    cell: ([last]) => [
      clockTime(last.time),
      note(`after ${age(seconds(last.lasted))}`),
    ],
    isNarrow: true,
  },
  {
    title: "Client",
    cell: ([last]) => [
      clientLink(last.event.owner),
      note(last.event.metadata.command ?? ""),
    ],
  },
  { title: "Runs, latest first", cell: (runs) => runs.map(runMark) },
];

export const jobsView = {
  load: ({ prefix, offset }) => call("jobs", { prefix, offset }),
  render: ({ jobs, total, scope }, place) => [
    heading("Jobs", place),
    scopeBanner(scope),
    table(
      "Jobs",
      JOB_COLUMNS,
      jobs.map((job) => job.runs),
      { hasTitle: false },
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
