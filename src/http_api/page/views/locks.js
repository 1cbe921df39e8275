// The locks view: the keys in use, grouped into folders by prefix, or as a flat list when sorted or filtered.

import { call, listPermitted } from "../api.js";
import { actionButton } from "../dialog.js";
import { element, note, table } from "../elements.js";
import { badge, icon } from "../icons.js";
import { shownKey } from "../names.js";
import { link, may } from "../state.js";
import {
  age,
  count,
  counted,
  freezeText,
  isManual,
  lockDelayText,
  obstacleText,
  scopeText,
  seconds,
} from "../text.js";
import { versionNote } from "../versions.js";
import { findings } from "./findings.js";
import { FREEZE_COLUMNS } from "./freezes.js";
import { jobColumns } from "./jobs.js";
import {
  clientLink,
  clientName,
  freezeButtons,
  heading,
  keyLink,
  keyMode,
  pageLinks,
  scopeBanner,
  unacknowledgedNote,
} from "./parts.js";

const ORDERS = ["holder", "held", "waiters"];

function holderCell(summary) {
  const { holder, holders_total, lock_delay_left } = summary;
  if (!holder) {
    const obstacle = lock_delay_left
      ? `blocked by the previous holder's lock delay for another ${age(seconds(lock_delay_left))}`
      : obstacleText(summary);
    return ["nobody", note(obstacle)];
  }
  if (isManual(holder))
    return [
      element("span", { class: "manual" }, clientName(holder.owner)),
      note(holder.metadata.reason),
      lock_delay_left && note(lockDelayText(summary)),
    ];
  const { host, command } = holder.metadata;
  return [
    clientLink(holder.owner),
    host && [" on ", clientLink(host)],
    holders_total > 1 && `, and ${count(holders_total - 1)} more`,
    command && note(command),
    versionNote(holder),
    unacknowledgedNote(holder),
    lock_delay_left && note(lockDelayText(summary)),
  ];
}

/**
 * Returns the list's columns. Each row has either a `key` or a `folder`. `least` precedes each count, and is
 * "at least " if the server did not count all keys. `found` holds the findings.
 */
function lockColumns(place, { hasFolders, least, found, freezes }) {
  // In folder view, show names relative to the current folder.
  const name = (path) => {
    if (!hasFolders) return path;
    const folderLength = place.prefix.lastIndexOf("/") + 1;
    return path.slice(folderLength) || path;
  };
  const folderLink = ({ prefix }) =>
    element(
      "a",
      {
        class: "key folder",
        href: link({ view: "locks", prefix }),
        "data-id": prefix,
      },
      icon("folder"),
      shownKey(name(prefix)),
    );
  // The server sorts by `order`. A column without one cannot be sorted.
  const column = ({ title, order, ofKey, ofFolder, isNarrow }) => {
    const isCurrent = order === place.order;
    // By default, numeric columns sort in descending order and text columns in ascending order.
    const isDescending =
      ["held", "waiters"].includes(order) !== Boolean(place.reversed);
    const sort = () => {
      location.hash = link({
        ...place,
        offset: "",
        order,
        reversed: isCurrent && !place.reversed && "1",
      });
    };
    const cell = ({ key, folder }) => (key ? ofKey(key) : ofFolder?.(folder));
    return {
      title,
      cell,
      sort: order !== undefined && sort,
      direction: isCurrent && (isDescending ? "descending" : "ascending"),
      isNarrow,
    };
  };
  const frozen = ({ freeze }) => freeze && [" ", badge("frozen", "frozen")];
  const heldCell = ({ holder, is_unusual, usual_hold }) =>
    holder && [
      age(seconds(holder.held)),
      is_unusual && note(`usually ${age(seconds(usual_hold))}`, "bad"),
    ];
  const waiting = ({ waiter, waiters_total }) =>
    waiters_total > 0 && [
      count(waiters_total),
      waiter && note(`first in the queue for ${age(seconds(waiter.waited))}`),
    ];
  return [
    column({
      title: "Key",
      order: "",
      ofKey: (summary) => [
        keyLink(summary.key, name(summary.key)),
        frozen(summary),
        findingBadges(found, (key) => key === summary.key),
      ],
      ofFolder: (folder) => [
        folderLink(folder),
        " ",
        element(
          "span",
          { class: "muted" },
          least + counted(folder.keys_total, "key"),
        ),
        freezes.some((freeze) => touchesFolder(freeze, folder.prefix)) && [
          " ",
          badge("frozen", "freeze"),
        ],
        findingBadges(found, (key) => key.startsWith(folder.prefix)),
      ],
    }),
    column({ title: "Mode", ofKey: keyMode, isNarrow: true }),
    column({
      title: "Holder",
      order: "holder",
      ofKey: holderCell,
      ofFolder: (folder) => least + counted(folder.holders_total, "holder"),
    }),
    column({
      title: "Held for",
      order: "held",
      ofKey: heldCell,
      isNarrow: true,
    }),
    column({
      title: "Waiting",
      order: "waiters",
      ofKey: waiting,
      ofFolder: (folder) =>
        folder.waiters_total > 0 && [least, waiting(folder)],
      isNarrow: true,
    }),
  ];
}

/** Removes the differences in case, as the server does for a search. */
const folded = (text) => text.normalize().toUpperCase().replaceAll("İ", "I");

/**
 * Returns tables of the jobs, pools and freezes that match a search, and of the key with exactly that name if it only
 * appears in the history.
 */
function otherMatches(data, { search }, past) {
  const { rows, jobs, jobs_total, pools, pools_total, freezes, freezes_total } =
    data;
  const names = [
    ...rows.map((row) => row.key.key),
    ...jobs.map((job) => job.key),
    ...pools,
  ];
  const earlier =
    past?.events.length > 0 && !names.includes(search) ? [search] : [];
  const keyColumns = [{ title: "Key", cell: (key) => keyLink(key) }];
  const text = folded(search);
  const isMatch = ({ prefix, is_exact, reason }) =>
    folded(prefix).includes(text) ||
    folded(reason).includes(text) ||
    (!is_exact && text.startsWith(folded(prefix)));
  const truncation = (shown, total) => ({
    footer:
      total > shown.length &&
      `Showing ${shown.length} of ${count(total)} matches. Type more of the name to find the others.`,
  });
  return [
    table("Jobs", jobColumns(), jobs, truncation(jobs, jobs_total)),
    table("Pools", keyColumns, pools, truncation(pools, pools_total)),
    table("Freezes", FREEZE_COLUMNS, freezes.filter(isMatch)),
    freezes_total > freezes.length &&
      element(
        "p",
        { class: "muted" },
        `Only ${freezes.length} of ${count(freezes_total)} freezes were searched. See the Freezes view for all of them.`,
      ),
    table("Previously used", keyColumns, earlier),
  ].filter(Boolean);
}

/** Returns a badge for each kind of finding about the keys that `isMeant` selects. */
function findingBadges(found, isMeant) {
  const kinds = new Map();
  for (const { keys, what, kind } of found) {
    if (keys.some(isMeant)) kinds.set(what, kind);
  }
  return [...kinds].map(([what, kind]) => [
    " ",
    badge(kind, what.toLowerCase()),
  ]);
}

/** True if a freeze applies to some or all keys of a folder. */
const touchesFolder = ({ prefix, is_exact }, folder) =>
  prefix.startsWith(folder) || (!is_exact && folder.startsWith(prefix));

/** Says what the list contains. */
function listSummary({ total, rows }, { prefix, search, client }, least) {
  const { keys_total, holders_total, waiters_total } = total;
  const filter = client
    ? ` used by ${client}`
    : search && ` matching “${search}”`;
  const folder = link({ view: "locks", prefix: search });
  const direct =
    search.endsWith("/") &&
    rows.some((row) => row.key?.key.startsWith(search)) &&
    may("inspect", search) &&
    element("a", { href: folder }, `Browse prefix ${shownKey(search)}`);
  const all =
    client &&
    element("a", { href: link({ view: "locks", prefix }) }, "Show all clients");
  const text = `${least}${counted(keys_total, "key")}${filter}, ${counted(holders_total, "holder")}, ${count(waiters_total)} waiting. `;
  const idle = !filter && "Keys with no holders or waiters are not listed.";
  return element(
    "p",
    { id: "summary", class: "muted" },
    text,
    direct,
    all,
    idle,
  );
}

export const locksView = {
  async load({ prefix, search, client, order, reversed, offset }) {
    const query = {
      prefix,
      search,
      client,
      offset,
      order: ORDERS.includes(order) ? `KEY_ORDER_${order.toUpperCase()}` : "",
      is_reversed: Boolean(reversed),
    };
    const [page, { freezes, total }] = await Promise.all([
      listPermitted("browse", query),
      listPermitted("freezes", { prefix }),
    ]);
    return { ...page, freezes, freezes_total: total };
  },
  loadExtra: ({ prefix, search }) =>
    search
      ? call("history", { key: search, limit: 1 })
      : listPermitted("overview", { prefix }),
  render(data, place, extra) {
    const { rows, next_offset, scope, freezes, are_counts_exact } = data;
    const least = are_counts_exact ? "" : "at least ";
    const hasFolders =
      !place.search && !place.client && !ORDERS.includes(place.order);
    const found = extra && !place.search ? findings(extra) : [];
    const banner = (freeze) =>
      element(
        "p",
        { class: "banner frozen" },
        `Frozen: ${scopeText(freeze.prefix)}, ${freezeText(freeze)} `,
        freezeButtons(freeze),
      );
    return [
      heading(
        "Locks",
        place,
        actionButton("freeze", place.prefix, { asksKey: true }),
      ),
      scopeBanner(scope),
      freezes
        .filter(
          (freeze) =>
            !freeze.is_exact && place.prefix.startsWith(freeze.prefix),
        )
        .map(banner),
      listSummary(data, place, least),
      table(
        "Locks",
        lockColumns(place, { hasFolders, least, found, freezes }),
        rows,
        {
          hasTitle: false,
        },
      ) ??
        element(
          "p",
          {},
          `No matching keys have holders or waiters${scope ? " in this partition" : ""}.`,
        ),
      pageLinks(place, next_offset),
      place.search && otherMatches(data, place, extra),
    ];
  },
};
