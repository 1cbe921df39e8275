// Selects what needs attention in an overview. The first screen lists it, and the folders sum it up.

import { element, moment, note } from "../elements.js";
import { endText } from "../endings.js";
import {
  age,
  count,
  isManual,
  membersText,
  obstacleText,
  seconds,
} from "../text.js";
import { pastJob, versionNote } from "../versions.js";
import {
  clientName,
  keyLink,
  manualPurpose,
  overdueText,
  startTime,
} from "./parts.js";

/** A shorter wait needs no attention. */
const LONG_WAIT_SECONDS = 60;

const waitingText = ({ waiters_total }) =>
  waiters_total > 0 ? `; ${count(waiters_total)} waiting` : "";

/** Returns the name of a client, and the command that it runs. */
const clientAndCommand = ({ owner, metadata }) => [
  clientName(owner),
  metadata.command && ` (${metadata.command})`,
];

const deadlockFinding = ({ keys, is_guessed, lasted }) => ({
  keys,
  what: is_guessed ? "Possible deadlock" : "Deadlock",
  kind: is_guessed ? "waiting" : "bad",
  text: is_guessed
    ? "This is a guess: the holders and waiters of these keys have the same owners, but may be independent clients."
    : `The holders of these keys have been waiting for each other for ${age(seconds(lasted))}.`,
  when: startTime(lasted),
});

const overdueFinding = (job) => ({
  keys: [job.key],
  what: "Overdue job",
  kind: "bad",
  text: overdueText(job),
  when: moment(job.due),
});

const endedFinding = (what, { event, run, time }) => ({
  keys: [event.key],
  what,
  kind: "bad",
  text: [
    clientAndCommand(event),
    `: ${endText(event)}`,
    versionNote(pastJob({ event, run })),
  ],
  when: moment(time),
});

/** `client` is the holder or waiter of the row whose start is shown. */
const ongoingFinding = (row, { what, kind, client, text }) => ({
  keys: [row.key],
  what,
  kind,
  text: [
    text,
    waitingText(row),
    row.holder ? versionNote(row.holder) : note(obstacleText(row)),
  ],
  when: startTime(client.held ?? client.waited),
});

const unusualFinding = (row) =>
  ongoingFinding(row, {
    what: "Unusual hold",
    kind: "bad",
    client: row.holder,
    text: [
      clientAndCommand(row.holder),
      ` for ${age(seconds(row.holder.held))}, usually ${age(seconds(row.usual_hold))}`,
    ],
  });

/** Says who holds or waits by hand, and why. */
function manualText(client) {
  const members = membersText(client.members ?? []);
  return [
    clientName(client.owner),
    members && ` holds ${members}`,
    !client.fencing_token && " is waiting",
    `: ${manualPurpose(client)}`,
  ];
}

/** A row only has the first holder and waiter of its key. `lock` has the others, if it is loaded. */
function manualFinding(row, lock) {
  const clients = lock
    ? [...lock.holders, ...lock.waiters]
    : [row.holder, row.waiter];
  const manual = clients.filter((client) => client && isManual(client));
  const text = manual.length
    ? manual.map((client, index) => [index > 0 && "; ", manualText(client)])
    : "Open the key to see its active or queued manual holds";
  const first = manual[0] ?? row.holder ?? row.waiter;
  return {
    keys: [row.key],
    what: "Manual hold",
    kind: "manual",
    text: [text, waitingText(row), !row.holder && note(obstacleText(row))],
    when: startTime(first.held ?? first.waited),
  };
}

const longWaitFinding = (row) =>
  ongoingFinding(row, {
    what: "Long wait",
    kind: "waiting",
    client: row.waiter,
    text: row.holder ? ["held by ", clientAndCommand(row.holder)] : "not held",
  });

/** Waiting is intended during a freeze, and for the stand-ins of a leader. */
function isLongWait({ holder, waiter, freeze, is_permanent }) {
  if (freeze || (is_permanent && holder)) return false;
  return seconds(waiter?.waited) >= LONG_WAIT_SECONDS;
}

/**
 * Returns all that needs attention, the most urgent first. Each key only appears for its first reason. The optional map
 * `locks` has the details of some keys.
 */
export function findings(overview, locks) {
  const { deadlocks, unusual, failed_jobs, losses, manual, longest_waits } =
    overview;
  const all = [
    ...deadlocks.filter((cycle) => !cycle.is_guessed).map(deadlockFinding),
    ...unusual.filter((row) => row.holder).map(unusualFinding),
    ...failed_jobs.map((run) => endedFinding("Failed job", run)),
    ...overview.stopped_jobs.map((run) => endedFinding("Stopped job", run)),
    ...losses.map((loss) => endedFinding("Lost lock", loss)),
    ...manual.map((row) => manualFinding(row, locks?.get(row.key))),
    // A guess comes late, so that it hides no fact about the same keys.
    ...deadlocks.filter((cycle) => cycle.is_guessed).map(deadlockFinding),
    ...longest_waits.filter(isLongWait).map(longWaitFinding),
  ];
  // An overdue job hides no other finding for its key, because that is likely to be the cause.
  const found = overview.overdue_jobs.map(overdueFinding);
  const seen = new Set();
  for (const finding of all) {
    if (!finding.keys.some((key) => seen.has(key))) found.push(finding);
    for (const key of finding.keys) seen.add(key);
  }
  return found;
}

export const findingKeys = ({ keys }) =>
  keys.map((key) => element("div", {}, keyLink(key)));
