// The past of one key: its runs, its other holds, and the requests that have ended without the lock.

import { element, moment, note, table } from "../elements.js";
import { correctionText, endText, resultKind } from "../endings.js";
import { badge } from "../icons.js";
import { age, isManual, membersText, seconds } from "../text.js";
import { pastJob, versionCell } from "../versions.js";
import { fullBar } from "./graphs.js";
import { clientName } from "./parts.js";

/**
 * Returns one entry per request, newest first. History events are preferred, because they include the job's version. A
 * busy server soon evicts requests that are not jobs from the history, so those come from the report's `holds` and
 * `waits`.
 */
function timelineEntries({ events, holds, waits }) {
  const known = new Set(events.map(({ event }) => event.ticket));
  const forgotten = [...holds, ...waits.filter((wait) => wait.refused)]
    .filter((span) => !known.has(span.ticket))
    .map((span) => ({
      time: span.time,
      lasted: span.lasted,
      event: { ...span, metadata: {} },
    }));
  return [...events, ...forgotten].sort(
    (a, b) => Date.parse(b.time) - Date.parse(a.time),
  );
}

const wasManual = ({ event }) => event.is_manual ?? isManual(event);

/** Names the operators who extended or released someone else's manual hold. */
const colleagueNotes = ({ extended_by, released_by }) => [
  extended_by && note(`end time changed by ${extended_by}`),
  released_by && note(`released by ${released_by}`),
];

function outcomeCell({ event, run }, live) {
  // Split the text at the first colon into the result and its cause.
  const [, result, cause] = /^([^:]*)(?:: (.*))?$/s.exec(endText(event));
  return [
    badge(resultKind(event), result),
    isManual(event) && colleagueNotes(event.metadata),
    run &&
      event.ticket === live?.event.ticket && [" ", badge("running", "live")],
    cause && [element("span", { class: "unseen" }, ":"), " ", note(cause)],
    run?.correction && note(correctionText(run.correction)),
  ];
}

/** Returns the length of a hold with a bar, which is full at `longest` seconds, and the length of its wait. */
function lengthCell(entry, longest, waits) {
  const { event, lasted } = entry;
  const waitNote = (length) =>
    seconds(length) > 0 && note(`waited ${age(seconds(length))}`);
  if (event.refused) return waitNote(lasted);

  const kind = wasManual(entry) ? "manual" : resultKind(event);
  const bar = element("span", { class: `bar ${kind}`, "aria-hidden": "true" });
  bar.style.width = `${Math.min(100, (100 * seconds(lasted)) / longest)}%`;
  const wait = waits.find(({ ticket }) => ticket === event.ticket);
  return [age(seconds(lasted)), bar, waitNote(wait?.lasted)];
}

/** Returns the table of a key's past, or nothing if none is known. `live` is the run whose version is deployed. */
export function timeline(report, live) {
  const entries = timelineEntries(report);
  // Exclude manual holds from the scale, because they would dwarf all other bars.
  const scaled = entries.filter(
    (entry) => !entry.event.refused && !wasManual(entry),
  );
  const longest = fullBar(scaled.map((entry) => seconds(entry.lasted)));

  const columns = [
    { title: "Ended", cell: ({ time }) => moment(time), isNarrow: true },
    {
      title: "Result",
      cell: (entry) => outcomeCell(entry, live),
      isWide: true,
    },
    {
      title: "Version",
      cell: (entry) => versionCell(pastJob(entry)),
      isOptional: true,
    },
    {
      title: "Client",
      cell: ({ event, run }) => [
        clientName(event.owner),
        run && note(membersText(run.members)),
      ],
    },
    {
      title: "Duration",
      cell: (entry) => lengthCell(entry, longest, report.waits),
      isNarrow: true,
    },
  ];
  return table("Timeline", columns, entries, {
    rowsShown: 10,
    footer:
      report.has_more &&
      "Older entries are not shown. To see them, run ticketlock history with a higher --limit.",
  });
}
