// Formats a job's *version*: its commit, branch or tag, `once` ID, sequence number and URL.
//
// A job is a holder, a waiter, or the result of `pastJob`.

import { element, externalLink, note, webUrl } from "./elements.js";
import { visible } from "./names.js";

const COMMIT_LENGTH = 8;
/** A longer URL is abbreviated to its host and the end of its path. */
const URL_LENGTH_MAX = 40;

/** Returns the job of an entry of the history. */
export function pastJob({ event, run, skipped, missed }) {
  const { once, sequence } = run ?? skipped ?? missed ?? {};
  return { once, sequence, owner: event.owner, metadata: event.metadata };
}

/** True if the key's jobs have sequence numbers, so that each success replaces the previously deployed version. */
export const hasDeployments = ({ jobs, holders, waiters }) =>
  Boolean(jobs?.highest) ||
  [...holders, ...waiters].some((client) => client.sequence != null);

/** Returns the known parts of a job's version, most informative first. */
export function versionParts({ once, sequence, metadata: { commit, ref } }) {
  const isHash = /^[0-9a-f]{40,}$/i.test(commit);
  return [
    commit && `commit ${isHash ? commit.slice(0, COMMIT_LENGTH) : commit}`,
    ref,
    once != null && `ID ${once}`,
    sequence != null && `sequence ${sequence}`,
  ].filter(Boolean);
}

export const versionText = (job) => versionParts(job).join(", ");

/** Describes a holder or waiter by its version, or else by its command, as in "ann@web1 (./deploy.sh)". */
export function describe(client) {
  const purpose = versionText(client) || client.metadata.command;
  return purpose ? `${client.owner} (${purpose})` : client.owner;
}

/** Returns a link for a client's HTTP or HTTPS URL, and anything else as plain text. */
function webLink(text) {
  const url = webUrl(text);
  if (!url) return text;
  const end = url.pathname.split("/").filter(Boolean).slice(-2).join("/");
  const label =
    url.href.length > URL_LENGTH_MAX ? `${url.host}/…/${end}` : url.href;
  return externalLink(url.href, label);
}

export const urlNote = ({ metadata }) =>
  metadata.url ? note(webLink(metadata.url)) : null;

/** Returns the version and the link of a job. The tooltip has the whole commit. */
export const versionCell = (job) => [
  element(
    "span",
    { title: job.metadata.commit && visible(job.metadata.commit) },
    versionText(job),
  ),
  urlNote(job),
];

export const versionNote = (job) => note(versionCell(job));
