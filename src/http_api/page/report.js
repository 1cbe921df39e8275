// The view of one key: who blocks it, who waits, and how its latest holds have ended.

/** Returns one paragraph that says who blocks the key, since when, and whether that is normal. */
function verdict({ holder, holders_total, waiter, waiters_total, usual_hold, is_unusual, lock_delay_left }) {
  const usual = usual_hold && age(seconds(usual_hold)), parts = [];
  if (holder && isManual(holder)) {
    parts.push(`Held by ${holder.owner} until ${clockTime(holder.metadata.until)}: ${holder.metadata.reason}.`);
  } else if (holder) {
    const others = holders_total > 1 ? ` and ${count(holders_total - 1)} more` : "";
    parts.push(`Held by ${holder.owner}${others} for ${age(seconds(holder.held))}, since ${startTime(holder.held)}.`);
    if (!usual) parts.push("Too few earlier holds are known to say whether that is normal.");
    else parts.push(is_unusual ? `That is much longer than the usual ${usual}.` : `That is not unusual: it usually takes ${usual}.`);
  } else {
    parts.push(lock_delay_left ? `Not held, but blocked by the last holder for another ${age(seconds(lock_delay_left))}.` : "Free.");
  }
  if (waiter) parts.push(`${count(waiters_total)} waiting, the first for ${age(seconds(waiter.waited))}.`);
  return element("p", { id: "verdict", class: `banner ${is_unusual ? "bad" : holder && isManual(holder) ? "manual" : ""}` }, parts.join(" "));
}

/** Returns the command line, host and process of a client, and its other metadata. */
function processCell(client) {
  if (isManual(client)) return [client.metadata.reason, note(`until ${clockTime(client.metadata.until)}`)];
  const { command, host, pid, ...others } = client.metadata;
  const place = [host && `host ${host}`, pid && `process ${pid}`, client.address].filter(Boolean).join(", ");
  const rest = Object.entries(others).sort().map(([name, value]) => note(`${name}=${value}`));
  return [command && element("code", {}, command), note(place), rest];
}

function actionButtons(key, client) {
  const ofClient = client.fencing_token ? ["ask", "take"] : ["remove"];
  const buttons = (isManual(client) ? ["extend", "release"] : ofClient).map(name => actionButton(name, key, client));
  return element("div", { class: "buttons" }, buttons);
}

function clientColumns(key, title, length, details) {
  const state = client => !client.connected && note(client.recovered ? "not heard from since a restart of the server" : "no open connection");
  return [
    { title: "Client", value: client => client.owner, cell: client => [client.owner, state(client)], isWide: true },
    { title: "Purpose", value: client => client.metadata.command ?? "", cell: processCell, isWide: true },
    { title: "Mode", value: modeText, cell: client => [modeText(client), details(client)] },
    { title, value: client => seconds(length(client)), cell: client => timeSince(length(client)), isNarrow: true },
    { title: "Actions", cell: client => actionButtons(key, client) },
  ];
}

/** Returns a table with one bar for each hold or wait. Manual holds do not set the scale, because they would hide all others. */
function timeline(title, spans) {
  const longest = Math.max(0.001, ...spans.filter(span => !span.is_manual).map(span => seconds(span.lasted)));
  const isBad = span => span.isUnusual || span.lost || span.refused || span.outcome?.status === "OUTCOME_STATUS_FAILURE";
  const bar = span => {
    const created = element("span", { class: `bar ${span.is_manual ? "manual" : isBad(span) ? "bad" : ""}`, "aria-hidden": "true" });
    created.style.width = `${Math.min(100, 100 * seconds(span.lasted) / longest)}%`;
    return [age(seconds(span.lasted)), created];
  };
  const end = span => span.time ? endText(span) : "still held";
  return table(title, [
    { title: "End", value: span => span.time ? Date.parse(span.time) : state.loadedAt, cell: span => span.time && clockTime(span.time) },
    { title: "Client", value: span => span.owner, isWide: true },
    { title: "Duration", value: span => seconds(span.lasted), cell: bar, isWide: true },
    { title: "Outcome", value: end, cell: span => element("span", { class: isBad(span) ? "bad" : null }, end(span)), isWide: true },
  ], spans, { rowsShown: 10 });
}

function report({ summary, lock, holds, waits, revokes }) {
  const { key, holder } = summary;
  const hidden = (total, shown) => total > shown.length && `and ${count(total - shown.length)} more`;
  // A connected client renews its lease, so its end would only mislead.
  const lease = it => [note(`fencing token ${it.fencing_token}`), !it.connected && note(`lease ends in ${age(seconds(it.lease_left))}`)];
  const asked = ({ fencing_token, by, left }) => {
    const { owner } = lock.holders.find(it => it.fencing_token === fencing_token) ?? { owner: "A holder" };
    return element("p", { class: "banner" }, `${owner} was asked by ${by || "an operator"} to finish, and loses the lock in ${age(seconds(left))}.`);
  };
  const place = it => [note(`number ${count(Number(it.position) + 1)} in the queue`), note(`ticket ${it.ticket}`)];
  const current = holder ? [{ owner: holder.owner, lasted: holder.held, is_manual: isManual(holder), isUnusual: summary.is_unusual }] : [];
  const delay = lock.lock_delay_token !== "0" && actionButton("unblock", key, { fencing_token: lock.lock_delay_token, ticket: "" });
  return [
    element("h1", {}, shownKey(key)),
    verdict(summary),
    ...revokes.map(asked),
    summary.capacity > 0 && element("p", {}, `${keyMode(summary)} in use`),
    table("Holders", clientColumns(key, "Held for", it => it.held, lease), lock.holders, { footer: hidden(lock.holders_total, lock.holders) }),
    table("Queue", clientColumns(key, "Waiting for", it => it.waited, place), lock.waiters, {
      rowsShown: 10,
      footer: hidden(lock.waiters_total, lock.waiters),
    }),
    element("p", { class: "buttons", "data-id": "key" }, delay, !(holder && isManual(holder)) && actionButton("hold", key, { ticket: "" })),
    timeline("Recent holds", [...current, ...holds]) ?? element("p", { class: "muted" }, "No earlier holds of this key are known."),
    timeline("Recent waits", waits),
  ];
}
