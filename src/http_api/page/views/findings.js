// Extracts *findings*, the problems that need attention, from an overview response. The overview lists them, and the
// locks view shows them as badges.

import { element, moment, note } from "../elements.js";
import { endText } from "../endings.js";
import {
  age,
  count,
  isManual,
  lockDelayText,
  manualPurpose,
  membersText,
  obstacleText,
  seconds,
} from "../text.js";
import { pastJob, versionNote } from "../versions.js";
import {
  clientName,
  keyLink,
  mayBeCutOff,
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

const heldByText = ({ holder, holders_total }) => [
  "held by ",
  clientAndCommand(holder),
  holders_total > 1 && ` and ${count(holders_total - 1)} more`,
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

/** Returns a finding about a hold or wait in progress. `client` is the holder or waiter whose start time is shown. */
const ongoingFinding = (row, { what, kind, client, text }) => ({
  keys: [row.key],
  what,
  kind,
  text: [
    text,
    waitingText(row),
    row.holder ? versionNote(row.holder) : note(obstacleText(row)),
    row.holder && note(lockDelayText(row)),
    row.freeze && note("The key is also frozen.", "frozen"),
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

/** Says who has or has requested a manual hold, and why. */
function manualText(client) {
  const members = membersText(client.members ?? []);
  return [
    clientName(client.owner),
    members && ` holds ${members}`,
    !client.fencing_token && " is waiting",
    `: ${manualPurpose(client)}`,
  ];
}

/**
 * Returns the finding for a key's manual holds. `row` has only the first holder and waiter; `lock`, once loaded, has
 * the others.
 */
function manualFinding(row, lock) {
  const clients = lock
    ? [...lock.holders, ...lock.waiters]
    : [row.holder, row.waiter];
  const manual = clients.filter((client) => client && isManual(client));
  const text = manual.length
    ? manual.map((client, index) => [index > 0 && "; ", manualText(client)])
    : "Open the key to see its active or queued manual holds";
  const first = manual[0] ?? row.holder ?? row.waiter;
  const blocker =
    row.holder && !isManual(row.holder) && !first.fencing_token
      ? [heldByText(row), ` for ${age(seconds(row.holder.held))}`]
      : !row.holder && obstacleText(row);
  return {
    keys: [row.key],
    what: "Manual hold",
    kind: "manual",
    isHarmless: Number(row.waiters_total) === 0,
    text: [text, waitingText(row), blocker && note(blocker)],
    when: startTime(first.held ?? first.waited),
  };
}

const longWaitFinding = (row) =>
  ongoingFinding(row, {
    what: "Long wait",
    kind: "waiting",
    client: row.waiter,
    text: row.holder ? heldByText(row) : "not held",
  });

/**
 * Long waits are expected behind a manual hold, and for candidates in a leader election that has a leader. They are also
 * expected during a freeze, unless a client has held the lock for long and would block the key anyway.
 */
function isLongWait({ holder, holders_total, waiter, freeze, is_permanent }) {
  if (holder && is_permanent) return false;
  if (holder && isManual(holder) && Number(holders_total) === 1) return false;
  if (freeze && seconds(holder?.held) < LONG_WAIT_SECONDS) return false;
  return seconds(waiter?.waited) >= LONG_WAIT_SECONDS;
}

/** Returns the findings, except those whose keys all appear in an earlier one. */
function withoutRepeats(all) {
  const seen = new Set();
  return all.filter(({ keys }) => {
    const isNew = keys.some((key) => !seen.has(key));
    for (const key of keys) seen.add(key);
    return isNew;
  });
}

/**
 * Returns all findings, most urgent first. A key can have one about its present state, one about its manual holds and
 * one about its past, so that nothing hides a stuck queue. The optional map `locks` has the details of some keys.
 */
export function findings(overview, locks) {
  const { deadlocks, unusual, failed_jobs, losses, manual, longest_waits } =
    overview;
  const present = withoutRepeats([
    ...deadlocks.filter((cycle) => !cycle.is_guessed).map(deadlockFinding),
    ...unusual.filter((row) => row.holder).map(unusualFinding),
    // Guessed deadlocks come late, so that they do not hide a definite finding about the same keys.
    ...deadlocks.filter((cycle) => cycle.is_guessed).map(deadlockFinding),
    ...longest_waits.filter(isLongWait).map(longWaitFinding),
  ]);
  // A manual hold is often queued because the holder is stuck, so neither finding may hide the other.
  present.push(...manual.map((row) => manualFinding(row, locks?.get(row.key))));
  const past = withoutRepeats([
    ...failed_jobs.map((run) => endedFinding("Failed job", run)),
    ...overview.stopped_jobs.map((run) => endedFinding("Stopped job", run)),
    ...losses.map((loss) => endedFinding("Lost lock", loss)),
  ]);
  return [
    // An overdue job does not suppress other findings for its key, because those are likely to be the cause.
    ...overview.overdue_jobs.map(overdueFinding),
    ...present.filter((finding) => !finding.isHarmless),
    ...past,
    ...present.filter((finding) => finding.isHarmless),
  ];
}

/** True if the server may have left out keys that need attention. */
export function mayLackFindings(overview) {
  const { deadlocks, unusual, manual, losses, overdue_jobs } = overview;
  // Failed and stopped jobs share one limit.
  const jobs = [...overview.failed_jobs, ...overview.stopped_jobs];
  // Frozen keys count, because they can crowd out others. The server lists permanent keys last.
  const waits = overview.longest_waits.filter(
    ({ waiter, is_permanent }) =>
      !is_permanent && seconds(waiter?.waited) >= LONG_WAIT_SECONDS,
  );
  const lists = [deadlocks, unusual, manual, losses, overdue_jobs, jobs, waits];
  return !overview.are_lists_exact || lists.some(mayBeCutOff);
}

export const findingKeys = ({ keys }) =>
  keys.map((key) => element("div", {}, keyLink(key)));
