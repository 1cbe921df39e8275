// Which version of a key is live, which one comes next, and which requests the key skips.

import { actionButton } from "../dialog.js";
import { element, moment, note } from "../elements.js";
import {
  correctionText,
  endText,
  isFailure,
  isTooLow,
  resultKind,
} from "../endings.js";
import { isManual } from "../text.js";
import {
  describe,
  hasDeployments,
  pastJob,
  urlNote,
  versionParts,
  versionText,
} from "../versions.js";
import { buttons, clientName, timeSince } from "./parts.js";

/** Says which requests a key skips. The text is empty if it skips none. */
export function skipSentence(jobs) {
  const skipped = [];
  if (jobs?.highest?.sequence > 0)
    skipped.push(`a sequence number below ${jobs.highest.sequence}`);
  if (jobs?.ids_total > 0) skipped.push("a job ID that has already succeeded");
  if (!skipped.length) return "";
  return `Requests with ${skipped.join(" or ")} are skipped.`;
}

/**
 * Returns the latest successful run that was not stopped, and whose job ID has not been forgotten. A rollback or hotfix
 * counts, even though it has no sequence number.
 */
const latestSuccess = (runs) =>
  runs.find(
    ({ event, run }) =>
      event.outcome?.status === "OUTCOME_STATUS_SUCCESS" &&
      !event.stopped &&
      run.correction?.forgotten_once == null,
  );

/**
 * True if `other` has the same sequence number as a successful run. If neither has one, as in a rollback, compares
 * their commits.
 */
function isSameDeployment({ run, event }, other) {
  const { sequence, metadata } = pastJob(other);
  if (sequence != null)
    return [run.sequence, run.correction?.lowered_from].includes(sequence);
  const { commit } = event.metadata;
  return run.sequence == null && Boolean(commit) && commit === metadata.commit;
}

/**
 * Returns the history entries that ended after the given run, or all of them if the history does not reach back to it.
 */
function entriesAfter(entries, { event }) {
  const index = entries.findIndex((past) => past.event.ticket === event.ticket);
  return index < 0 ? entries : entries.slice(0, index);
}

/**
 * Returns a job of the same deployment that failed, was stopped or was missed after `success`, such as the rollout that
 * follows a migration.
 */
function unfinishedJob(success, { runs, events }) {
  const failed = entriesAfter(runs, success).filter(
    ({ event }) => isFailure(event) || event.stopped,
  );
  const missed = entriesAfter(events, success).filter((past) => past.missed);
  return [...failed, ...missed].find((past) => isSameDeployment(success, past));
}

/** Returns the run whose version is deployed, or nothing if that is not known. */
export function liveRun(report) {
  const success = hasDeployments(report.lock) && latestSuccess(report.runs);
  return success && !unfinishedJob(success, report) ? success : null;
}

/** Returns a tile that names a job by its version, or else by its command or its owner. */
function jobTile(title, job, ...details) {
  const [name, ...rest] = versionParts(job);
  return element(
    "section",
    { class: "tile", "aria-label": title },
    element("h2", {}, title),
    element(
      "strong",
      {},
      name ?? job.metadata.command ?? clientName(job.owner),
    ),
    element("div", {}, rest.join(", ")),
    urlNote(job),
    details,
  );
}

const originNote = ({ event, time }) =>
  note([clientName(event.owner), ", ", moment(time)]);

/**
 * Explains a success without a sequence number on a key that otherwise uses them, and names the version that it
 * replaced.
 */
function outOfOrderNotes(success, runs, highest) {
  const earlier = runs.slice(runs.indexOf(success) + 1);
  const { commit } = success.event.metadata;
  const original = latestSuccess(
    earlier.filter(
      ({ event, run }) =>
        run.sequence != null && event.metadata.commit === commit,
    ),
  );
  const isRollback =
    commit &&
    original &&
    BigInt(original.run.sequence) < BigInt(highest.sequence);

  const previous = latestSuccess(earlier);
  const replaced = previous && versionText(pastJob(previous));
  return [
    isRollback
      ? note(
          `This is a rollback to sequence ${original.run.sequence}.`,
          "waiting",
        )
      : note(
          "This run has no sequence number, so it may be a hotfix or a rollback.",
        ),
    replaced && note(`Previous version: ${replaced}`),
  ];
}

function incompleteTile(success, unfinished, runs) {
  const previous = latestSuccess(
    runs.filter((past) => !isSameDeployment(success, past)),
  );
  const replaced = previous && versionText(pastJob(previous));
  return jobTile(
    "May be incomplete",
    pastJob(unfinished),
    note(
      `One job for this version succeeded, but a later one did not: ${endText(unfinished.event)}`,
      "bad",
    ),
    originNote(unfinished),
    replaced && note(`Previous version: ${replaced}`),
  );
}

function successTile(report) {
  const { lock, runs } = report;
  const success = latestSuccess(runs);
  if (!success) return null;
  const unfinished = hasDeployments(lock) && unfinishedJob(success, report);
  if (unfinished) return incompleteTile(success, unfinished, runs);

  const [latest] = runs;
  const isOutOfOrder = lock.jobs?.highest && success.run.sequence == null;
  return jobTile(
    hasDeployments(lock) ? "Live" : "Latest success",
    pastJob(success),
    originNote(success),
    isOutOfOrder && outOfOrderNotes(success, runs, lock.jobs.highest),
    latest !== success &&
      !latest.run.correction &&
      note(
        `A later run by ${describe(pastJob(latest))}: ${endText(latest.event)}`,
        resultKind(latest.event),
      ),
  );
}

/** Returns the tiles of the deployment that runs now, and of the next one. */
function upcomingTiles({ holders, waiters, freeze, promotions }) {
  const running = holders.find((holder) => !isManual(holder));
  const [next, afterNext] = waiters.filter((waiter) => !isManual(waiter));
  const isFrozen =
    freeze && !promotions.some(({ ticket }) => ticket === next?.ticket);
  return [
    running &&
      jobTile(
        "Deploying now",
        running,
        note([clientName(running.owner), ", for ", timeSince(running.held)]),
      ),
    next &&
      jobTile(
        "Deploys next",
        next,
        note([
          clientName(next.owner),
          isFrozen
            ? ", once the key is no longer frozen"
            : ", once the lock is free",
        ]),
        afterNext &&
          note([
            "Then: ",
            versionText(afterNext) || clientName(afterNext.owner),
          ]),
      ),
  ];
}

/**
 * Returns a note if a correction has lowered the sequence number that caused this skip, so that the job could now run.
 * `jobs` is the key's job record.
 */
export function correctedSkipNote({ sequence }, jobs) {
  const { lowered_from, lowered_to } = jobs?.highest?.correction ?? {};
  if (sequence == null || lowered_from == null) return null;
  const number = BigInt(sequence);
  if (number < BigInt(lowered_to) || number >= BigInt(lowered_from))
    return null;
  return note("This job can now run if you start it again.", "good");
}

const lowerButton = ({ key, jobs }) =>
  actionButton("forget number", key, { highest: jobs.highest.sequence });

/**
 * Returns a tile if a request was skipped as too low since the last success with a sequence number, as happens after a
 * mistyped number.
 */
function skipTile(lock, events) {
  const isNumberedSuccess = ({ run, event }) =>
    run?.sequence != null && resultKind(event) === "good";
  const latest = events.find(
    (past) => isNumberedSuccess(past) || isTooLow(past.event),
  );
  if (!latest?.skipped || !lock.jobs?.highest) return null;
  return jobTile(
    "Skipped",
    pastJob(latest),
    originNote(latest),
    note(endText(latest.event)),
    correctedSkipNote(latest.skipped, lock.jobs) ?? buttons(lowerButton(lock)),
  );
}

/** Returns the tiles for a key's jobs. A pool gets none, because its jobs are unrelated to each other. */
export function recordTiles(report) {
  const { lock, events } = report;
  if (lock.has_pool) return null;
  const tiles = [
    successTile(report),
    hasDeployments(lock) && upcomingTiles(lock),
    skipTile(lock, events),
  ].flat();
  return (
    tiles.some(Boolean) && element("div", { class: "tiles record" }, tiles)
  );
}

/** Returns a collapsed section that says which requests the key skips, with buttons to correct that. */
export function skipRules(lock) {
  const { key, jobs } = lock;
  const sentence = skipSentence(jobs);
  if (!sentence) return null;
  return element(
    "details",
    { "data-id": `skips ${key}` },
    element("summary", {}, "What this key skips"),
    element(
      "p",
      {},
      sentence,
      jobs.highest?.correction && note(correctionText(jobs.highest.correction)),
    ),
    buttons(
      jobs.highest?.sequence > 0 && lowerButton(lock),
      jobs.ids_total > 0 &&
        actionButton("forget id", key, { once: jobs.latest_success?.once }),
    ),
  );
}
