// Builds elements and tables. Texts of clients only ever become text nodes.

import { request } from "./state.js";
import { visible } from "./text.js";
import { exactTime, timeText } from "./times.js";

export const $ = (id) => document.getElementById(id);
/** The function that each button of the view calls. */
export const clicks = new WeakMap();
/** The column and the direction that the user has chosen, by the title of the table. */
const orders = new Map();
/** The titles of the tables that show all their rows. */
const expanded = new Set();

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

/** Creates a button. It keeps the focus of the keyboard as long as the view has one with the same `id`. */
export function button(id, label, click, attributes = {}) {
  const created = element(
    "button",
    { type: "button", "data-id": id, ...attributes },
    label,
  );
  clicks.set(created, click);
  return created;
}

export const note = (text, kind = "") =>
  element("span", { class: `note ${kind}` }, text);

/** Returns a time such as "5 min ago". Its tooltip has the exact time, and a click shows that. */
export const moment = (time) =>
  element(
    "time",
    { datetime: new Date(time).toISOString(), title: exactTime(time) },
    timeText(time),
  );

/** Changes the children of `shown` into `wanted`. Unchanged nodes stay, so selections and screen readers keep their places. */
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

/** Makes the node `old` equal to `next`, or replaces it if it stands for something else. */
function patchNode(old, next) {
  const isSame =
    old.nodeName === next.nodeName && old.dataset?.id === next.dataset?.id;
  // The width of a bar is in its `style`, and the security policy of the page forbids copying that as an attribute.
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
  const { column, direction } = orders.get(title) ?? {};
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
  const order = orders.get(title);
  const current = direction ?? (order?.column === column && order.direction);
  const sortHere = () => {
    // The first click sorts numbers downwards and texts upwards. Each further one reverses the order.
    const isDescending = current
      ? current === "ascending"
      : typeof value(firstRow) === "number";
    orders.set(title, {
      column,
      direction: isDescending ? "descending" : "ascending",
    });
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
 * Returns a section with a table, or nothing if there are no rows. A column has a `title` and a `cell`. The page sorts by its `value`, or
 * the server does if it has `sort` and `direction`. Phones leave it out if it `isMinor`. One that `isOptional` is left out if all its
 * cells are empty. The roles are explicit, because the layout for phones would remove them.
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
    columns.map(({ title, value, cell = value, isMinor }) => {
      const content = element("div", {}, cell(row));
      return element(
        "td",
        {
          role: "cell",
          "data-title": title,
          class: content.textContent ? isMinor && "minor" : "empty",
        },
        content,
      );
    });
  const isExpanded = expanded.has(title);
  const sorted = sortedRows(title, columns, rows);
  const shown = isExpanded ? sorted : sorted.slice(0, rowsShown);
  const toggle = () => {
    if (expanded.has(title)) {
      expanded.delete(title);
    } else {
      expanded.add(title);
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
