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

function runMark({ event, time }) {
  const label = visible(`${clockTime(time)}: ${endText(event)}`),
    isSuccess = event.outcome?.status === "OUTCOME_STATUS_SUCCESS";
  const [kind, sign] = isFailure(event)
    ? ["bad", "✕"]
    : isSuccess
      ? ["good", "✓"]
      : ["", "–"];
  return element(
    "span",
    { class: `mark ${kind}`, role: "img", "aria-label": label, title: label },
    sign,
  );
}

/** Also describes the latest failure, if a later run has succeeded. */
function resultCell(runs) {
  const failure = runs.find((it) => isFailure(it.event));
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
      jobs.map((it) => it.runs),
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
