// The view of one key: why requests are waiting, which version is live, its holders and waiters, and its history.

import { call } from "../api.js";
import { promotionFacts } from "../checks.js";
import { actionButton } from "../dialog.js";
import { element, note, table } from "../elements.js";
import { shownKey } from "../names.js";
import {
  age,
  count,
  covers,
  freezeText,
  isFree,
  isManual,
  lockDelayText,
  manualPurpose,
  membersText,
  modeText,
  obstacleText,
  promotionText,
  seconds,
} from "../text.js";
import { endTime } from "../times.js";
import { versionCell } from "../versions.js";
import { awaitedKeys, loadChain } from "./blockers.js";
import { chain, holderButtons } from "./chain.js";
import {
  buttons,
  clientLink,
  clientName,
  freezeButtons,
  frozenKeys,
  heading,
  keyMode,
  overdueText,
  revokeText,
  timeSince,
  unacknowledgedNote,
} from "./parts.js";
import { poolSection, poolSentence } from "./pools.js";
import { liveRun, recordTiles, skipRules, skipSentence } from "./record.js";
import { timeline } from "./timeline.js";

/** Returns one paragraph that says who blocks the key, since when, and whether that is normal. */
function verdict({ summary, lock, why, pool }) {
  const { holder, waiter, waiters_total, is_unusual } = summary;
  const isDeadlock = Boolean(why?.cycle?.length) && !why.is_cycle_guessed;
  const hasMember = pool && holder && !pool.whole_holder;
  const sentences = [
    hasMember
      ? poolSentence(pool)
      : holdSentence(summary, Boolean(skipSentence(lock.jobs))),
  ];
  if (pool?.whole_holder) sentences.push("It holds the whole pool.");
  if (hasMember && is_unusual) sentences.push(holdSentence(summary));
  const unacknowledged = lock.holders.find((client) => client.withdrawn_in);
  if (unacknowledged)
    sentences.push([
      clientName(unacknowledged.owner),
      ` has not acknowledged the grant, which will be withdrawn within ${age(seconds(unacknowledged.withdrawn_in))}.`,
    ]);
  if (holder && !isManual(holder) && (!hasMember || is_unusual || isDeadlock))
    sentences.push(assessment(summary, isDeadlock));
  if (holder) sentences.push(lockDelayText(summary));
  const awaited = awaitedKeys(why);
  if (awaited) sentences.push(["Its holder is waiting for ", awaited, "."]);
  if (waiter)
    sentences.push(
      `${count(waiters_total)} waiting. The first in the queue has waited ${age(seconds(waiter.waited))}.`,
    );
  let kind = "";
  if (is_unusual || isDeadlock) {
    kind = "bad";
  } else if (holder && isManual(holder) && !hasMember) {
    kind = "manual";
  }
  return element(
    "p",
    { id: "verdict", class: `banner ${kind}` },
    sentences
      .filter(Boolean)
      .flatMap((sentence, index) => [index > 0 && " ", sentence]),
  );
}

/**
 * Says who holds the key, or what else blocks it. A key that skips some job requests is called "Not held" rather than
 * "Free".
 */
function holdSentence(summary, skipsRequests) {
  const { holder, holders_total, lock_delay_left, freeze } = summary;
  if (holder && isManual(holder))
    return [
      "Held by ",
      clientName(holder.owner),
      ` until ${endTime(holder.metadata.until)}: ${holder.metadata.reason}.`,
    ];
  if (holder) {
    const others =
      holders_total > 1 ? ` and ${count(holders_total - 1)} more` : "";
    return [
      "Held by ",
      clientName(holder.owner),
      `${others} for ${age(seconds(holder.held))}.`,
    ];
  }
  if (isFree(summary)) return skipsRequests ? "Not held." : "Free.";
  if (lock_delay_left)
    return `Not held, but blocked by the previous holder's lock delay for another ${age(seconds(lock_delay_left))}.`;
  return freeze
    ? "Not held, but frozen."
    : `Not held. ${obstacleText(summary)}`;
}

/** Says whether the length of the current hold is normal for its key, if that is known. */
function assessment({ usual_hold, is_unusual, is_permanent }, isDeadlock) {
  if (isDeadlock) return "This key is stuck in a deadlock.";
  if (is_permanent) return "This key is meant to be held permanently.";
  if (!usual_hold) return null;
  const usual = age(seconds(usual_hold));
  if (is_unusual)
    return `That is much longer than the usual hold time of ${usual}.`;
  return `That is normal: the usual hold time is ${usual}.`;
}

/** Returns the version, command line, host and process of a client, and its other metadata. */
function processCell(client) {
  if (isManual(client)) return manualPurpose(client);
  const { command, host, pid, ...others } = client.metadata;
  const place = [
    host && ["host ", clientLink(host), ", "],
    [pid && `PID ${pid}`, client.address].filter(Boolean).join(", "),
  ];
  const rest = Object.entries(others)
    .filter(([name]) => !["commit", "ref", "url"].includes(name))
    .sort()
    .map(([name, value]) => note(`${name}=${value}`));
  return [
    versionCell(client),
    command && note(element("code", {}, command)),
    note(place),
    rest,
  ];
}

/** Returns the buttons for a holder or waiter. A manual hold gets a holder's buttons even while it is queued. */
function actionButtons(lock, client) {
  const { key, has_pool } = lock;
  if (client.fencing_token || isManual(client))
    return holderButtons(key, client);
  const facts = promotionFacts(lock, client.ticket);
  return buttons(
    actionButton("promote", key, {
      ...client,
      ...facts,
      canKeep: !has_pool,
      isHotfix: facts.isDeployment && client.sequence == null,
    }),
    actionButton("cancel", key, client),
  );
}

/** Says what shows whether a client without an open stream is alive. */
function lastContact({ recovered, last_heard }) {
  if (recovered) return "not seen since a server restart or failover";
  if (last_heard) return `last heard from ${age(seconds(last_heard))} ago`;
  return "no open connection";
}

/**
 * Returns the columns for the holders or the waiters of a key. `length` returns for how long a client has held or waited, and `title` names
 * that column. `details` returns the notes below the mode of a client.
 */
function clientColumns(lock, title, length, details) {
  const connection = (client) => !client.connected && note(lastContact(client));
  return [
    {
      title: "Client",
      value: (client) => client.owner,
      cell: (client) => [clientLink(client.owner), connection(client)],
      isWide: true,
    },
    {
      title: "Purpose",
      value: (client) => client.metadata.command ?? "",
      cell: processCell,
    },
    {
      title: "Mode",
      value: modeText,
      cell: (client) => [modeText(client), details(client)],
    },
    {
      title,
      value: (client) => seconds(length(client)),
      cell: (client) => timeSince(length(client)),
      isNarrow: true,
    },
    { title: "Actions", cell: (client) => actionButtons(lock, client) },
  ];
}

/** Returns a banner for each operator intervention: freezes, pending revokes and promotions. */
function notices({ lock, revokes, freezes }) {
  const asked = (revoke) => {
    const holder = lock.holders.find(
      (client) => client.fencing_token === revoke.fencing_token,
    );
    const owner = holder ? holder.owner : "A holder";
    return element(
      "p",
      { class: "banner" },
      `${owner} was ${revokeText(revoke)}.`,
    );
  };
  const promoted = (promotion) =>
    element("p", { class: "banner" }, promotionText(promotion));
  const frozen = (freeze) => {
    const scope = freeze.is_exact
      ? "This key is"
      : ["This key and ", frozenKeys(freeze), " are"];
    return element(
      "p",
      { class: "banner frozen" },
      scope,
      ` frozen ${freezeText(freeze)} `,
      freezeButtons(freeze),
    );
  };
  return [
    ...freezes.map(frozen),
    ...revokes.map(asked),
    ...lock.promotions.map(promoted),
  ];
}

const overdueBanner = (monitoring) =>
  monitoring?.is_overdue &&
  element(
    "p",
    { class: "banner bad" },
    `This job is overdue. ${overdueText(monitoring)}`,
  );

function keyButtons({ key, holders, lock_delay_token, has_pool }) {
  return [
    lock_delay_token !== "0" &&
      actionButton("force-unlock", key, { fencing_token: lock_delay_token }),
    !holders.some(isManual) &&
      actionButton(has_pool ? "hold pool" : "hold", key),
    actionButton("freeze", key, { is_exact: true }),
  ];
}

/** Returns all freezes that cover a key. The key report only includes the one that ends last. */
async function loadFreezes({ key, freeze }) {
  if (!freeze) return [];
  // Listing freezes fails briefly after a prefix has moved, so fall back to the report's freeze.
  const listed = await call("freezes", { prefix: key }).catch(() => null);
  return listed?.freezes.filter((other) => covers(other, key)) ?? [freeze];
}

export const keyView = {
  async load({ key }) {
    const report = await call("report", { key });
    const { holders, has_pool } = report.lock;
    const [why, { pool }, { events, has_more }, { events: runs }, freezes] =
      await Promise.all([
        holders.length > 0 && loadChain(key),
        has_pool && call("pool", { key }),
        call("history", { key }),
        call("history", { key, only_runs: true }),
        loadFreezes(report.lock),
      ]);
    return { ...report, why, pool, events, has_more, runs, freezes };
  },
  render(report) {
    const { summary, lock, why, pool } = report;
    const { key } = summary;
    const hidden = (total, shown) =>
      total > shown.length && `and ${count(total - shown.length)} more`;
    // Only show the lease's expiry for a holder without a stream. A connected one keeps renewing it.
    const lease = (client) => [
      note(membersText(client.members)),
      note(`fencing token ${client.fencing_token}`),
      unacknowledgedNote(client) ||
        (!client.connected &&
          note(`lease expires in ${age(seconds(client.lease_left))}`)),
    ];
    const place = (client) => [
      note(`queue position ${count(Number(client.position) + 1)}`),
      note(`ticket ${client.ticket}`),
    ];
    return [
      heading(shownKey(key), { view: "locks", key }, keyButtons(lock)),
      verdict(report),
      chain(why),
      notices(report),
      overdueBanner(lock.jobs?.monitoring),
      recordTiles(report),
      pool
        ? poolSection(pool, "Pool")
        : summary.capacity > 0 &&
          element("p", {}, `${keyMode(summary)} in use`),
      table(
        "Holders",
        clientColumns(lock, "Held for", (client) => client.held, lease),
        lock.holders,
        { footer: hidden(lock.holders_total, lock.holders) },
      ),
      table(
        "Queue",
        clientColumns(lock, "Waiting for", (client) => client.waited, place),
        lock.waiters,
        { rowsShown: 10, footer: hidden(lock.waiters_total, lock.waiters) },
      ),
      timeline(report, liveRun(report)) ??
        element(
          "p",
          { class: "muted" },
          "No history is available for this key.",
        ),
      skipRules(lock),
    ];
  },
};
