// The view of one key: who blocks it, who waits, and how its latest holds have ended.

import { call } from "../api.js";
import { actionButton } from "../dialog.js";
import { element, note, table } from "../elements.js";
import { endText, isFailure, isSkip } from "../endings.js";
import { state } from "../state.js";
import {
  age,
  clockTime,
  count,
  freezeText,
  isFree,
  isManual,
  membersText,
  modeText,
  obstacleText,
  seconds,
  shownKey,
} from "../text.js";
import { awaitedKeys } from "./blockers.js";
import { chain, holderButtons } from "./chain.js";
import { fullBar } from "./graphs.js";
import {
  buttons,
  clientLink,
  clientName,
  heading,
  keyMode,
  startTime,
  thawButton,
  timeSince,
  webLink,
} from "./parts.js";
import { poolSection } from "./pools.js";
import { recordSection, runsTable, skipSentence } from "./record.js";

/** The number of runs whose corrections are shown. */
const RUNS_READ = 20;

/** Returns one paragraph that says who blocks the key, since when, and whether that is normal. */
function verdict({ summary, lock, why }) {
  const { holder, waiter, waiters_total, is_unusual } = summary;
  const isDeadlock = Boolean(why?.cycle?.length) && !why.is_cycle_guessed;
  const skips = skipSentence(lock.jobs);
  const sentences = [holdSentence(summary, Boolean(skips))];
  if (holder && !isManual(holder))
    sentences.push(assessment(summary, isDeadlock));
  const awaited = awaitedKeys(why);
  if (awaited) sentences.push(["Its holder waits for ", awaited, "."]);
  if (waiter)
    sentences.push(
      `${count(waiters_total)} waiting, the first for ${age(seconds(waiter.waited))}.`,
    );
  if (skips) sentences.push(skips);
  let kind = "";
  if (is_unusual || isDeadlock) {
    kind = "bad";
  } else if (holder && isManual(holder)) {
    kind = "manual";
  }
  return element(
    "p",
    { id: "verdict", class: `banner ${kind}` },
    sentences.flatMap((sentence, index) => [index > 0 && " ", sentence]),
  );
}

/** Says who holds the key, or what else blocks it. A key that skips some requests is not called free. */
function holdSentence(summary, skipsRequests) {
  const { holder, holders_total, lock_delay_left, freeze } = summary;
  if (holder && isManual(holder))
    return [
      "Held by ",
      clientName(holder.owner),
      ` until ${clockTime(holder.metadata.until)}: ${holder.metadata.reason}.`,
    ];
  if (holder) {
    const others =
      holders_total > 1 ? ` and ${count(holders_total - 1)} more` : "";
    return [
      "Held by ",
      clientName(holder.owner),
      `${others} for ${age(seconds(holder.held))}, since ${startTime(holder.held)}.`,
    ];
  }
  if (isFree(summary)) return skipsRequests ? "Not held." : "Free.";
  if (lock_delay_left)
    return `Not held, but blocked by the last holder for another ${age(seconds(lock_delay_left))}.`;
  return freeze
    ? "Not held, but frozen."
    : `Not held. ${obstacleText(summary)}`;
}

/** Says whether the length of the current hold is normal for its key. */
function assessment({ usual_hold, is_unusual }, isDeadlock) {
  if (isDeadlock) return "It is stuck in a deadlock.";
  if (!usual_hold)
    return "Too few earlier holds are known to say whether that is normal.";
  const usual = age(seconds(usual_hold));
  if (is_unusual) return `That is much longer than the usual ${usual}.`;
  return `That is not unusual: it usually takes ${usual}.`;
}

/** Returns the command line, host and process of a client, and its other metadata. */
function processCell(client) {
  if (isManual(client))
    return [
      client.metadata.reason,
      note(`until ${clockTime(client.metadata.until)}`),
    ];
  const { command, host, pid, ...others } = client.metadata;
  const place = [
    host && ["host ", clientLink(host), ", "],
    [pid && `process ${pid}`, client.address].filter(Boolean).join(", "),
  ];
  const rest = Object.entries(others)
    .sort()
    .map(([name, value]) =>
      note([`${name}=`, name === "url" ? webLink(value) : value]),
    );
  return [command && element("code", {}, command), note(place, "minor"), rest];
}

/** Returns the buttons for a holder or a waiter. A request by hand gets those of a holder, even while it waits. */
function actionButtons({ key, waiters }, client) {
  if (client.fencing_token || isManual(client))
    return holderButtons(key, client);
  // Tickets are numbered in the order of their requests, and can be too large for a Number.
  const overtaken = waiters.filter(
    (waiter) =>
      BigInt(waiter.ticket) < BigInt(client.ticket) && !isManual(waiter),
  );
  return buttons(
    actionButton("promote", key, { ...client, overtaken }),
    actionButton("cancel", key, client),
  );
}

/**
 * Returns the columns for the holders or the waiters of a key. `length` returns for how long a client has held or waited, and `title` names
 * that column. `details` returns the notes below the mode of a client.
 */
function clientColumns(lock, title, length, details) {
  const connection = (client) =>
    !client.connected &&
    note(
      client.recovered
        ? "not heard from since a restart of the server"
        : "no open connection",
    );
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
      isWide: true,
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

/** Returns a table with one bar for each hold or wait. Manual holds do not set the scale, because they would hide all others. */
function timeline(title, spans) {
  const ofClients = spans.filter((span) => !span.is_manual);
  const longest = fullBar(ofClients.map((span) => seconds(span.lasted)));
  const isBad = (span) =>
    span.isUnusual || (span.refused && !isSkip(span)) || isFailure(span);
  const bar = (span) => {
    let kind = "";
    if (span.is_manual) {
      kind = "manual";
    } else if (isBad(span)) {
      kind = "bad";
    }
    const created = element("span", {
      class: `bar ${kind}`,
      "aria-hidden": "true",
    });
    created.style.width = `${Math.min(100, (100 * seconds(span.lasted)) / longest)}%`;
    return [age(seconds(span.lasted)), created];
  };
  const end = (span) => (span.time ? endText(span) : "holding");
  return table(
    title,
    [
      {
        title: "End",
        value: (span) => (span.time ? Date.parse(span.time) : state.loadedAt),
        cell: (span) => span.time && clockTime(span.time),
        isNarrow: true,
      },
      {
        title: "Client",
        value: (span) => span.owner,
        cell: (span) => clientName(span.owner),
        isWide: true,
      },
      {
        title: "Duration",
        value: (span) => seconds(span.lasted),
        cell: bar,
        isWide: true,
      },
      {
        title: "Outcome",
        value: end,
        cell: (span) =>
          element("span", { class: isBad(span) ? "bad" : null }, end(span)),
      },
    ],
    spans,
    { rowsShown: 10 },
  );
}

/** Returns a banner for each intervention of an operator: a freeze, requests to finish, and promotions. */
function notices({ lock, revokes }) {
  const asked = ({ fencing_token, by, left }) => {
    const holder = lock.holders.find(
      (client) => client.fencing_token === fencing_token,
    );
    const owner = holder ? holder.owner : "A holder";
    return element(
      "p",
      { class: "banner" },
      `${owner} was asked by ${by || "an operator"} to finish, and loses the lock in ${age(seconds(left))}.`,
    );
  };
  const promoted = ({ owner, by, reason }) =>
    element(
      "p",
      { class: "banner" },
      `${owner} was promoted by ${by || "an operator"}: ${reason}`,
    );
  const frozen =
    lock.freeze &&
    element(
      "p",
      { class: "banner frozen" },
      `Frozen ${freezeText(lock.freeze)} `,
      thawButton(lock.freeze),
    );
  return [frozen, ...revokes.map(asked), ...lock.promotions.map(promoted)];
}

function keyButtons({ key, holders, lock_delay_token, freeze }) {
  return [
    lock_delay_token !== "0" &&
      actionButton("force-unlock", key, { fencing_token: lock_delay_token }),
    !holders.some(isManual) && actionButton("hold", key),
    !freeze && actionButton("freeze", key, { is_exact: true }),
  ];
}

export const keyView = {
  async load({ key }) {
    const report = await call("report", { key });
    const { holders, has_pool } = report.lock;
    const [why, { pool }, { events }] = await Promise.all([
      holders.length > 0 && call("why", { key }),
      has_pool && call("pool", { key }),
      call("history", { key, only_runs: true, limit: RUNS_READ }),
    ]);
    return { ...report, why, pool, runs: events };
  },
  loadExtra: ({ key }) =>
    state.data.lock.jobs?.latest_skip ? call("history", { key }) : null,
  render(report, _place, history) {
    const { summary, lock, holds, waits, why, pool, runs } = report;
    const { key, holder } = summary;
    const hidden = (total, shown) =>
      total > shown.length && `and ${count(total - shown.length)} more`;
    // A connected client renews its lease, so its end would only mislead.
    const lease = (client) => [
      note(membersText(client.members)),
      note(`fencing token ${client.fencing_token}`, "minor"),
      !client.connected &&
        note(`lease ends in ${age(seconds(client.lease_left))}`),
    ];
    const place = (client) => [
      note(`place ${count(Number(client.position) + 1)} in the queue`),
      note(`ticket ${client.ticket}`, "minor"),
    ];
    const current = holder
      ? [
          {
            owner: holder.owner,
            lasted: holder.held,
            is_manual: isManual(holder),
            isUnusual: summary.is_unusual,
          },
        ]
      : [];
    return [
      heading(shownKey(key), { view: "locks", key }, keyButtons(lock)),
      verdict(report),
      notices(report),
      recordSection(lock, runs, history?.events ?? []),
      chain(why),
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
      runsTable(runs),
      timeline("Recent holds", [...current, ...holds]) ??
        element(
          "p",
          { class: "muted" },
          "No earlier holds of this key are known.",
        ),
      timeline("Recent waits", waits),
    ];
  },
};
