// Pools: their members, who has each, and who waits.

import { call } from "../api.js";
import { actionButton } from "../dialog.js";
import { element, note, table } from "../elements.js";
import { badge } from "../icons.js";
import {
  age,
  count,
  freezeText,
  isFree,
  obstacleText,
  seconds,
} from "../text.js";
import {
  buttons,
  clientLink,
  heading,
  keyLink,
  nextOffset,
  pageLinks,
  scopeBanner,
  urlNote,
} from "./parts.js";

function memberBadge({ holder, is_blocked, out }, pool) {
  if (out) return { kind: "bad", text: "out" };
  if (holder) return { kind: "running", text: "in use" };
  if (is_blocked) return { kind: "waiting", text: "blocked" };
  // A member without a holder is not granted during a freeze, or while a pool that has shrunk has too many holders.
  const isGrantable = isFree(pool) && pool.available_total >= pool.free_total;
  if (!isGrantable) return { kind: "neutral", text: "unused" };
  return { kind: "good", text: "free" };
}

function memberState(member, pool) {
  const { out, is_removed } = member;
  const { kind, text } = memberBadge(member, pool);
  return [
    badge(kind, text),
    out && note(`by ${out.by || "an operator"}: ${out.message}`),
    is_removed && note("removed from the pool"),
  ];
}

function memberColumns(pool) {
  const action = ({ name, out, is_removed }) =>
    !is_removed &&
    actionButton(out ? "pool put-back" : "pool take-out", pool.key, {
      member: name,
    });
  return [
    { title: "Member", cell: (member) => member.name },
    { title: "State", cell: (member) => memberState(member, pool) },
    {
      title: "Holder",
      cell: ({ holder }) =>
        holder && [
          clientLink(holder.owner),
          note(holder.metadata.command ?? ""),
          urlNote(holder),
        ],
      isWide: true,
    },
    {
      title: "Held for",
      cell: ({ holder }) => holder && age(seconds(holder.held)),
      isNarrow: true,
    },
    { title: "Actions", cell: action, isNarrow: true },
  ];
}

/** Returns the text with which the dialog for a pool begins: its capacity, or the names of its members. */
function editedMembers({ members, members_total, capacity, is_numbered }) {
  if (is_numbered) return String(capacity);
  // If the server has only listed some of the members, sending them back would remove the others.
  if (members.length !== members_total) return "";
  const names = members
    .filter((member) => !member.is_removed)
    .map((member) => member.name)
    .join(", ");
  // Without a comma, a single name of digits would be taken for a capacity.
  return /^\d+$/.test(names) ? `${names},` : names;
}

/** Returns the section of one pool. `title` is that of its heading. */
export function poolSection(pool, title) {
  const {
    key,
    members,
    members_total,
    capacity,
    available_total,
    out_total,
    waiters,
    waiters_total,
    freeze,
  } = pool;
  const more = (total, shown) =>
    total > shown.length && ` and ${count(total - shown.length)} more`;
  const queue = waiters.length > 0 && [
    " Waiting: ",
    waiters.flatMap((owner, index) => [index > 0 && ", ", clientLink(owner)]),
    more(waiters_total, waiters),
    ".",
  ];
  const edit = actionButton("pool set", key, {
    title: key,
    members: editedMembers(pool),
  });
  return element(
    "section",
    { "data-id": `pool ${key}` },
    element(
      "div",
      { class: "heading" },
      element("h2", {}, title),
      buttons(edit, actionButton("pool remove", key, { title: key })),
    ),
    element(
      "p",
      {},
      `${count(available_total)} of ${count(capacity)} free${out_total ? `, ${count(out_total)} out` : ""}.`,
      !isFree(pool) && ` ${obstacleText(pool)}`,
      queue,
      freeze &&
        element("span", { class: "frozen" }, ` Frozen ${freezeText(freeze)}`),
    ),
    table(`Members of ${key}`, memberColumns(pool), members, {
      hasTitle: false,
      rowsShown: 20,
      footer: more(members_total, members),
    }),
  );
}

export const poolsView = {
  load: ({ prefix, offset }) => call("pools", { prefix, offset }),
  render: ({ pools, total, scope }, place) => [
    heading(
      "Pools",
      place,
      actionButton("pool set", place.prefix, { asksKey: true }),
    ),
    scopeBanner(scope),
    pools.map((pool) => poolSection(pool, keyLink(pool.key))),
    !pools.length &&
      element(
        "p",
        {},
        "There is no pool yet. A pool gives each job one of its members, such as a staging environment or a GPU.",
      ),
    pageLinks(place, nextOffset(place, pools, total)),
  ],
};
