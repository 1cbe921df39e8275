// Pools: their members, who has each, and who waits.

import { listPermitted } from "../api.js";
import { listedMembers } from "../checks.js";
import { actionButton } from "../dialog.js";
import { element, note, table } from "../elements.js";
import { badge } from "../icons.js";
import {
  count,
  freezeText,
  isFree,
  isManual,
  manualPurpose,
  obstacleText,
} from "../text.js";
import { versionNote } from "../versions.js";
import {
  buttons,
  clientLink,
  heading,
  keyLink,
  nextOffset,
  pageLinks,
  scopeBanner,
  timeSince,
} from "./parts.js";

function memberBadge({ holder, is_blocked, out }, pool) {
  if (out) return { kind: "bad", text: "out of service" };
  if (holder && isManual(holder)) return { kind: "manual", text: "reserved" };
  if (holder) return { kind: "running", text: "in use" };
  if (is_blocked) return { kind: "waiting", text: "blocked" };
  // A member without a holder is not granted during a freeze, or while a pool that has shrunk has too many holders.
  const isGrantable = isFree(pool) && pool.available_total >= pool.free_total;
  if (!isGrantable) return { kind: "neutral", text: "unused" };
  return { kind: "good", text: "free" };
}

function memberState(member, pool) {
  const { out, is_blocked, is_removed } = member;
  const { kind, text } = memberBadge(member, pool);
  return [
    badge(kind, text),
    out && note(`by ${out.by || "an operator"}: ${out.message}`),
    is_blocked && note("by its previous holder's lock delay"),
    is_removed && note("removed from the pool"),
  ];
}

const holderPurpose = (holder) =>
  isManual(holder)
    ? note(manualPurpose(holder))
    : [note(holder.metadata.command ?? ""), versionNote(holder)];

function memberColumns(pool) {
  const action = ({ name, holder, out, is_removed }) =>
    buttons(
      holder && isManual(holder) && actionButton("release", pool.key, holder),
      !is_removed &&
        actionButton(out ? "pool put-back" : "pool take-out", pool.key, {
          member: name,
          out,
          pool,
        }),
    );
  return [
    { title: "Member", cell: (member) => member.name },
    { title: "State", cell: (member) => memberState(member, pool) },
    {
      title: "Holder",
      cell: ({ holder }) =>
        holder && [clientLink(holder.owner), holderPurpose(holder)],
    },
    {
      title: "Held for",
      cell: ({ holder }) => holder && timeSince(holder.held),
      isNarrow: true,
    },
    { title: "Actions", cell: action, isWide: true },
  ];
}

/** Returns the initial text for the pool dialog's members field: the pool's capacity, or its member names. */
function editedMembers(pool) {
  const { members, members_total, capacity, is_numbered } = pool;
  if (is_numbered) return String(capacity);
  // If the server has only listed some of the members, sending them back would remove the others.
  if (members.length !== members_total) return "";
  const names = listedMembers(pool).join(", ");
  // Add a comma to a single all-digit name, which would otherwise be read as a capacity.
  return /^\d+$/.test(names) ? `${names},` : names;
}

/** Says how many members are free, and why a request would wait. */
export function poolSentence(pool) {
  const { available_total, capacity, out_total } = pool;
  const out = out_total ? `, ${count(out_total)} out of service` : "";
  return `${count(available_total)} of ${count(capacity)} free${out}. ${obstacleText(pool)}`.trim();
}

const moreText = (total, shown) =>
  total > shown.length && ` and ${count(total - shown.length)} more`;

/** Returns the paragraph that says what is free in a pool, and who waits. */
function poolSummary(pool) {
  const { whole_holder, waiters, waiters_total, freeze } = pool;
  const queue = waiters.length > 0 && [
    " Waiting: ",
    waiters.flatMap((owner, index) => [index > 0 && ", ", clientLink(owner)]),
    moreText(waiters_total, waiters),
    ".",
  ];
  return element(
    "p",
    {},
    poolSentence(pool),
    whole_holder && [
      " ",
      clientLink(whole_holder.owner),
      " holds the whole pool.",
      holderPurpose(whole_holder),
    ],
    queue,
    freeze &&
      element("span", { class: "frozen" }, ` Frozen ${freezeText(freeze)}`),
  );
}

/** Returns the section of one pool. `title` is that of its heading, and an optional `summary` follows it. */
export function poolSection(pool, title, summary) {
  const { key, members, members_total } = pool;
  const actions = buttons(
    actionButton("reserve", key, { title: key }),
    actionButton("pool set", key, {
      title: key,
      pool,
      members: editedMembers(pool),
    }),
    actionButton("pool remove", key, { title: key, pool }),
  );
  return element(
    "section",
    { "data-id": `pool ${key}` },
    element("div", { class: "heading" }, element("h2", {}, title), actions),
    summary,
    table(`Members of ${key}`, memberColumns(pool), members, {
      hasTitle: false,
      rowsShown: 20,
      footer: moreText(members_total, members),
    }),
  );
}

export const poolsView = {
  load: ({ prefix, offset }) => listPermitted("pools", { prefix, offset }),
  render: ({ pools, total, scope }, place) => [
    heading(
      "Pools",
      place,
      actionButton("new pool", place.prefix, { asksKey: true }),
    ),
    scopeBanner(scope),
    pools.map((pool) =>
      poolSection(pool, keyLink(pool.key), poolSummary(pool)),
    ),
    !pools.length &&
      element(
        "p",
        {},
        "No pools are defined. A pool assigns each job one of its members, such as a staging environment or a GPU.",
      ),
    pageLinks(place, nextOffset(place, pools, total)),
  ],
};
