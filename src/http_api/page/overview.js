// The overview: totals, and lists of the keys that need attention.

const ROWS_SHOWN = 5;

function keyLink(list, key) {
  return element("a", { class: "key", href: link({ key }), "data-id": `${list} ${key}` }, shownKey(key));
}

function keyMode({ holder, waiter, capacity, permits_in_use }) {
  if (capacity && (!holder || holder.mode === "LOCK_MODE_PERMITS")) return `${count(permits_in_use)} of ${count(capacity)} permits`;
  return holder ?? waiter ? modeText(holder ?? waiter) : "";
}

function holderCell({ holder, holders_total, lock_delay_left }) {
  if (!holder) return lock_delay_left ? ["nobody", note(`blocked by the last holder for another ${age(seconds(lock_delay_left))}`)] : "nobody";
  if (isManual(holder)) return [element("span", { class: "manual" }, describe(holder)), note(`until ${clockTime(holder.metadata.until)}`)];
  return [describe(holder), holders_total > 1 && note(`and ${count(holders_total - 1)} more`), !holder.connected && note(`lease ends in ${age(seconds(holder.lease_left))}`)];
}

function keyColumns(list) {
  return [
    { title: "Key", value: row => row.key, cell: row => keyLink(list, row.key), isWide: true },
    { title: "Mode", value: keyMode },
    { title: "Holder", value: row => row.holder?.owner ?? "", cell: holderCell, isWide: true },
    { title: "Held for", value: row => seconds(row.holder?.held), cell: row => row.holder && timeSince(row.holder.held) },
    {
      title: "Usually",
      value: row => seconds(row.usual_hold),
      cell: row => [row.usual_hold && age(seconds(row.usual_hold)), row.is_unusual && note("much longer now", "bad")],
    },
    {
      title: "Waiting",
      value: row => Number(row.waiters_total),
      cell: row => row.waiter && [count(row.waiters_total), note(`the first for ${age(seconds(row.waiter.waited))}`)],
    },
  ];
}

const LOSS_COLUMNS = [
  { title: "Key", value: row => row.event.key, cell: row => keyLink(`lost ${row.event.ticket}`, row.event.key), isWide: true },
  { title: "Mode", value: row => modeText(row.event) },
  { title: "Holder", value: row => describe(row.event), isWide: true },
  { title: "Held for", value: row => seconds(row.lasted), cell: row => [age(seconds(row.lasted)), note(`until ${clockTime(row.time)}`)] },
  { title: "Cause", value: row => endText(row.event), isWide: true },
];

function totals(data) {
  const tile = (title, text, isBad) => element("div", { class: isBad && "bad" }, element("dt", {}, title), element("dd", {}, text));
  const total = number => (data.are_totals_exact ? "" : "at least ") + count(number);
  // The server sends at most 50 rows of a list.
  const rows = ({ length }) => (length >= 50 ? "at least " : "") + length;
  return element("dl", { class: "totals" },
    tile("Holders", total(data.holders_total)),
    tile("Waiting", total(data.waiters_total)),
    tile("Held unusually long", rows(data.unusual), data.unusual.length > 0),
    tile("Lost, last 15 min", rows(data.losses), data.losses.length > 0));
}

/** Names the partition of the server, and the others whose keys are missing here. */
function scopeBanner({ partition, other_partitions }) {
  const others = other_partitions.length > 0 && ` Further keys belong to ${other_partitions.join(", ")}, and may be held there.`;
  return element("p", { id: "scope", class: "banner" }, `These are the keys of the partition ${partition}.`, others);
}

function overview(data, { prefix, page }) {
  const keys = (title, rows, options) => table(title, keyColumns(title), rows, { rowsShown: ROWS_SHOWN, ...options });
  const partial = !data.are_lists_exact && "There are too many keys to compare all of them. A longer prefix makes this list exact.";
  const pageLink = (label, page) => element("a", { href: link({ prefix, page }), "data-id": label }, label);
  const pages = [page && pageLink("First page", ""), data.next_page_token && pageLink("Next page", data.next_page_token)].filter(Boolean);
  const all = keys("All locks", data.keys, { rowsShown: Infinity, footer: pages.length > 0 && pages });
  const title = element("h1", {}, prefix ? `Keys that start with ${shownKey(prefix)}` : "All keys");
  const scope = data.scope && scopeBanner(data.scope);
  if (page) return [title, scope, totals(data), all ?? element("p", {}, "There are no further keys. ", pages)];
  return [
    title,
    scope,
    totals(data),
    keys("Held much longer than usual", data.unusual, { kind: "bad" }),
    keys("Taken by hand", data.manual, { kind: "manual" }),
    keys("Longest waits", data.longest_waits, { footer: partial }),
    table("Lost in the last 15 minutes", LOSS_COLUMNS, data.losses, { rowsShown: ROWS_SHOWN }),
    // With a few keys, this would only repeat the last list.
    data.keys.length > ROWS_SHOWN && keys("Longest holds", data.longest_holds, { footer: partial }),
    all ?? element("p", {}, `Nobody holds or waits for such a lock${scope ? " in this partition" : ""}.`,
      " To see the past of a key or to freeze it, type its name above."),
  ];
}
