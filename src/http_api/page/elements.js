// Builds DOM elements and tables. Client-supplied strings only ever become text nodes, never HTML.

import { visible } from "./names.js";
import { link, request, state } from "./state.js";
import { exactTime, timeText } from "./times.js";

export const $ = (id) => document.getElementById(id);
/** The click handler of each button in the view. One delegated listener in main.js calls them. */
export const clicks = new WeakMap();
/** The sort column and direction that the user has chosen, by `tableId`. */
const orders = new Map();
/** The `tableId` of each table that shows all its rows. */
const expanded = new Set();

/** Identifies a table at the current place. The tables of another key have the same titles. */
const tableId = (title) => `${link(state.place)} ${title}`;

/** Creates an element. Attributes and children that are false, null or undefined are left out. */
export function element(name, attributes, ...children) {
  const created = ["svg", "path"].includes(name)
    ? document.createElementNS("http://www.w3.org/2000/svg", name)
    : document.createElement(name);
  const isGiven = (value) => value != null && value !== false;
  for (const [attribute, value] of Object.entries(attributes))
    if (isGiven(value)) created.setAttribute(attribute, value);
  for (const child of children.flat(Infinity).filter(isGiven)) {
    created.append(typeof child === "string" ? visible(child) : child);
  }
  return created;
}

/** Creates a button. It keeps the keyboard focus across renders as long as the view has a button with the same `id`. */
export function button(id, label, click, attributes = {}) {
  const created = element(
    "button",
    { type: "button", "data-id": id, ...attributes },
    label,
  );
  clicks.set(created, click);
  return created;
}

/**
 * Returns a link to another page, which opens in a new tab. If this tab navigated away, Chromium could discard the state
 * of its history entry, and going back would sign the user out.
 */
export const externalLink = (href, label) =>
  element("a", { href, target: "_blank", rel: "noopener noreferrer" }, label);

/** Parses an untrusted HTTP or HTTPS URL. Returns null for anything else, such as `javascript:`. */
export function webUrl(text) {
  const url = URL.canParse(text) && new URL(text);
  return url && ["http:", "https:"].includes(url.protocol) ? url : null;
}

export const note = (text, kind = "") =>
  element("span", { class: `note ${kind}` }, text);

/** Returns a time element such as "5 min ago". Its tooltip has the exact time, and clicking it toggles exact times. */
export const moment = (time) =>
  element(
    "time",
    { datetime: new Date(time).toISOString(), title: exactTime(time) },
    timeText(time),
  );

/**
 * Updates the children of `shown` to match `wanted`. Unchanged nodes are kept, so that text selections and screen
 * readers keep their position.
 */
export function patch(shown, wanted) {
  for (const [index, next] of wanted.entries()) {
    const old = shown.childNodes[index];
    if (old) {
      patchNode(old, next);
    } else {
      shown.append(next);
    }
  }
  while (shown.childNodes.length > wanted.length) shown.lastChild.remove();
}

/** Updates the node `old` in place to match `next`, or replaces it if its tag or `data-id` differs. */
function patchNode(old, next) {
  const isSame =
    old.nodeName === next.nodeName && old.dataset?.id === next.dataset?.id;
  // Always replace a bar. Its width is in `style`, which the content security policy forbids copying as an attribute.
  const isBar = next.matches?.(".bar");
  if (!isSame || isBar) {
    old.replaceWith(next);
    return;
  }
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== next.data) old.data = next.data;
    return;
  }
  if (old.nodeName === "DETAILS") next.open = old.open;
  for (const name of old.getAttributeNames())
    if (!next.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of next.attributes)
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  clicks.set(old, clicks.get(next));
  patch(old, [...next.childNodes]);
}

/** Returns the rows in the order that the user has chosen for the table with this title, if there is one. */
function sortedRows(title, columns, rows) {
  const { column, direction } = orders.get(tableId(title)) ?? {};
  const value = columns.find((candidate) => candidate.title === column)?.value;
  if (!value) return rows;
  const compare = (a, b) =>
    typeof a === "number" ? a - b : a.localeCompare(b, [], { numeric: true });
  const sign = direction === "ascending" ? 1 : -1;
  return rows.toSorted((a, b) => sign * compare(value(a), value(b)));
}

/** Returns the header of a column, with a button if the table can be sorted by it. */
function tableHead(
  title,
  { title: column, value, sort, direction, isWide, isNarrow },
  firstRow,
) {
  const order = orders.get(tableId(title));
  const current = direction ?? (order?.column === column && order.direction);
  const sortHere = () => {
    // The first click sorts numbers in descending order and strings in ascending order. The second reverses that, and
    // the third restores the server's order.
    const cycle =
      typeof value(firstRow) === "number"
        ? ["descending", "ascending"]
        : ["ascending", "descending"];
    const next = cycle[cycle.indexOf(current) + 1];
    if (next) {
      orders.set(tableId(title), { column, direction: next });
    } else {
      orders.delete(tableId(title));
    }
    request("render");
  };
  const attributes = {
    scope: "col",
    role: "columnheader",
    class: isWide ? "wide" : isNarrow && "narrow",
    "aria-sort": current,
  };
  return element(
    "th",
    attributes,
    sort || value
      ? button(`${title} ${column}`, column, sort || sortHere)
      : column,
  );
}

/**
 * Returns a section with a table, or null if there are no rows.
 *
 * A column has a `title` and a `cell` function. With `value`, it is sorted in the browser; with `sort` and `direction`,
 * by the server. An `isOptional` column is hidden if all its cells are empty. The ARIA
 * roles are explicit, because the phone layout's CSS would remove the implicit ones.
 */
export function table(
  title,
  allColumns,
  rows,
  { rowsShown = Infinity, hasTitle = true, footer } = {},
) {
  if (!rows.length) return null;
  const hasText = (column) =>
    rows.some((row) => element("div", {}, column.cell(row)).textContent);
  const columns = allColumns.filter(
    (column) => !column.isOptional || hasText(column),
  );
  const cells = (row) =>
    columns.map(({ title, value, cell = value }) => {
      const content = element("div", {}, cell(row));
      return element(
        "td",
        {
          role: "cell",
          "data-title": title,
          class: !content.textContent && "empty",
        },
        content,
      );
    });
  const isExpanded = expanded.has(tableId(title));
  const sorted = sortedRows(title, columns, rows);
  const shown = isExpanded ? sorted : sorted.slice(0, rowsShown);
  const toggle = () => {
    if (expanded.has(tableId(title))) {
      expanded.delete(tableId(title));
    } else {
      expanded.add(tableId(title));
    }
    request("render");
  };
  const more =
    rows.length > rowsShown &&
    button(
      `${title} more`,
      isExpanded ? "Show fewer" : `Show all ${rows.length}`,
      toggle,
    );
  return element(
    "section",
    { "data-id": title },
    hasTitle && element("h2", {}, title),
    element(
      "table",
      { role: "table", "aria-label": title },
      element(
        "thead",
        { role: "rowgroup" },
        element(
          "tr",
          { role: "row" },
          columns.map((column) => tableHead(title, column, rows[0])),
        ),
      ),
      element(
        "tbody",
        { role: "rowgroup" },
        shown.map((row) => element("tr", { role: "row" }, cells(row))),
      ),
    ),
    (more || footer) && element("p", { class: "buttons muted" }, more, footer),
  );
}
