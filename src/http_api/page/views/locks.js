// The keys that are in use: as folders, or as one list if they are sorted or searched.

import { scopeText } from "../actions.js";
import { call } from "../api.js";
import { actionButton } from "../dialog.js";
import { element, note, table } from "../elements.js";
import { link, may } from "../state.js";
import {
  age,
  count,
  counted,
  freezeText,
  isManual,
  seconds,
  shownKey,
} from "../text.js";
import {
  clientLink,
  heading,
  keyLink,
  keyMode,
  pageLinks,
  scopeBanner,
  thawButton,
} from "./parts.js";

const ORDERS = ["holder", "held", "waiters"];

function holderCell({ holder, holders_total, lock_delay_left }) {
  if (!holder)
    return [
      "nobody",
      lock_delay_left &&
        note(
          `blocked by the last holder for another ${age(seconds(lock_delay_left))}`,
        ),
    ];
  if (isManual(holder))
    return [
      element("span", { class: "manual" }, holder.owner),
      note(holder.metadata.reason),
    ];
  const { host, command } = holder.metadata;
  return [
    clientLink(holder.owner),
    host && [" on ", clientLink(host)],
    holders_total > 1 && `, and ${count(holders_total - 1)} more`,
    command && note(command),
  ];
}

/**
 * Returns the columns of the list, in which each row has either a `key` or a `folder`. `least` is the text before each count, which says
 * if the server has not counted all keys.
 */
function lockColumns(place, hasFolders, least) {
  // In a folder, a name does not repeat the path of that folder.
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
      shownKey(name(prefix)),
    );
  // The server sorts by `order`. A column without one cannot be sorted.
  const column = ({ title, order, ofKey, ofFolder, isNarrow }) => {
    const isCurrent = order === place.order;
    // Numbers begin with the highest one, and texts with the lowest one.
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
  const frozen = ({ freeze }) =>
    freeze && [" ", element("span", { class: "badge frozen" }, "frozen")];
  const heldCell = ({ holder, is_unusual, usual_hold }) =>
    holder && [
      age(seconds(holder.held)),
      is_unusual && note(`usually ${age(seconds(usual_hold))}`, "bad"),
    ];
  const waiting = ({ waiter, waiters_total }) =>
    waiters_total > 0 && [
      count(waiters_total),
      waiter && note(`the first for ${age(seconds(waiter.waited))}`),
    ];
  return [
    column({
      title: "Key",
      order: "",
      ofKey: (summary) => [
        keyLink(summary.key, name(summary.key)),
        frozen(summary),
      ],
      ofFolder: (folder) => [
        folderLink(folder),
        " ",
        element(
          "span",
          { class: "muted" },
          least + counted(folder.keys_total, "key"),
        ),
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

/** Returns a link to the key or folder that the user has searched for. It may not be in use, but its past can still be seen. */
function searchedLink(search) {
  if (search.endsWith("/")) {
    const href = link({ view: "locks", prefix: search });
    return element("a", { href }, `Open the folder ${shownKey(search)}`);
  }
  const href = link({ key: search });
  return element("a", { href }, `Open the key ${shownKey(search)}`);
}

/** Says what the list contains. */
function listSummary(
  { keys_total, holders_total, waiters_total },
  { prefix, search, client },
  least,
) {
  const filter = client ? ` of ${client}` : search && ` for “${search}”`;
  const direct = search && may("inspect", search) && searchedLink(search);
  const all =
    client &&
    element("a", { href: link({ view: "locks", prefix }) }, "Show all clients");
  const text = `${least}${counted(keys_total, "key")}${filter}, ${counted(holders_total, "holder")}, ${count(waiters_total)} waiting. `;
  return element("p", { id: "summary", class: "muted" }, text, direct, all);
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
    const [page, { freezes }] = await Promise.all([
      call("browse", query),
      call("freezes", { prefix }),
    ]);
    return {
      ...page,
      freezes: freezes.filter(
        (freeze) => !freeze.is_exact && prefix.startsWith(freeze.prefix),
      ),
    };
  },
  render(
    { rows, total, next_offset, scope, freezes, are_counts_exact },
    place,
  ) {
    const least = are_counts_exact ? "" : "at least ";
    const hasFolders =
      !place.search && !place.client && !ORDERS.includes(place.order);
    const banner = (freeze) =>
      element(
        "p",
        { class: "banner frozen" },
        `Frozen: ${scopeText(freeze.prefix)}, ${freezeText(freeze)} `,
        thawButton(freeze),
      );
    return [
      heading(
        "Locks",
        place,
        actionButton("freeze", place.prefix, { asksKey: true }),
      ),
      scopeBanner(scope),
      freezes.map(banner),
      listSummary(total, place, least),
      table("Locks", lockColumns(place, hasFolders, least), rows, {
        hasTitle: false,
      }) ??
        element(
          "p",
          {},
          `Nobody holds or waits for such a lock${scope ? " in this partition" : ""}.`,
        ),
      pageLinks(place, next_offset),
    ];
  },
};
