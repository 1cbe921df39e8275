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

function lockColumns(place, hasFolders, least) {
  const name = (text) =>
    (hasFolders && text.slice(place.prefix.lastIndexOf("/") + 1)) || text;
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
  const column = (title, order, ofKey, ofFolder, layout) => {
    const isCurrent = order === place.order,
      isDescending =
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
      sort: order != null && sort,
      direction: isCurrent && (isDescending ? "descending" : "ascending"),
      ...layout,
    };
  };
  const frozen = (it) =>
    it.freeze && [" ", element("span", { class: "badge frozen" }, "frozen")];
  const heldCell = (it) =>
    it.holder && [
      age(seconds(it.holder.held)),
      it.is_unusual && note(`usually ${age(seconds(it.usual_hold))}`, "bad"),
    ];
  const waiting = (it) =>
    it.waiters_total > 0 && [
      count(it.waiters_total),
      it.waiter && note(`the first for ${age(seconds(it.waiter.waited))}`),
    ];
  return [
    column(
      "Key",
      "",
      (it) => [keyLink(it.key, name(it.key)), frozen(it)],
      (it) => [
        folderLink(it),
        " ",
        element(
          "span",
          { class: "muted" },
          least + counted(it.keys_total, "key"),
        ),
      ],
    ),
    column("Mode", null, keyMode, null, { isNarrow: true }),
    column(
      "Holder",
      "holder",
      holderCell,
      (it) => least + counted(it.holders_total, "holder"),
    ),
    column("Held for", "held", heldCell, null, { isNarrow: true }),
    column(
      "Waiting",
      "waiters",
      waiting,
      (it) => waiting(it) && [least, waiting(it)],
      { isNarrow: true },
    ),
  ];
}

/** Says what the list contains. A search also leads to keys that are not in use, whose past can still be seen. */
function listSummary(
  { keys_total, holders_total, waiters_total },
  { prefix, search, client },
  least,
) {
  const filter = client ? ` of ${client}` : search && ` for “${search}”`;
  const direct =
    search &&
    may("inspect", search) &&
    (search.endsWith("/")
      ? element(
          "a",
          { href: link({ view: "locks", prefix: search }) },
          `Open the folder ${shownKey(search)}`,
        )
      : element(
          "a",
          { href: link({ key: search }) },
          `Open the key ${shownKey(search)}`,
        ));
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
      order: ORDERS.indexOf(order) + 1,
      is_reversed: Boolean(reversed),
    };
    query.order &&= `KEY_ORDER_${order.toUpperCase()}`;
    const [page, { freezes }] = await Promise.all([
      call("browse", query),
      call("freezes", { prefix }),
    ]);
    return {
      ...page,
      freezes: freezes.filter(
        (it) => !it.is_exact && prefix.startsWith(it.prefix),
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
    const banner = (it) =>
      element(
        "p",
        { class: "banner frozen" },
        `Frozen: ${scopeText(it.prefix)}, ${freezeText(it)} `,
        thawButton(it),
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
