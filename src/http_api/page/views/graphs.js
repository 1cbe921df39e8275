// The graphs of the last hour.

import { element, note } from "../elements.js";
import { age, seconds } from "../text.js";

/** The graphs of a server that has just started are this long, so that their first bars can be seen. */
const INTERVALS_MIN = 10;
const INTERVAL_SECONDS = 30;
/** The figure above a graph is for this number of intervals, the last of which has only begun. */
const RECENT_INTERVALS = 3;

const sum = (intervals, value) =>
  intervals.reduce((total, it) => total + Number(value(it)), 0);
const rateText = (rate) =>
  rate >= 1
    ? `${Number(rate.toPrecision(3)).toLocaleString()} per second`
    : `${Math.round(60 * rate)} per minute`;

/** `of` returns the value for some intervals, or NaN if they have none. */
const GRAPHS = [
  {
    title: "Acquisitions",
    text: rateText,
    of: (all) =>
      sum(all, (it) => it.grants) /
      Math.max(
        INTERVAL_SECONDS,
        sum(all, (it) => seconds(it.length)),
      ),
  },
  {
    title: "Mean hold time",
    text: age,
    of: (all) => seconds(all.findLast((it) => it.mean_hold)?.mean_hold ?? NaN),
  },
  {
    title: "Contention",
    text: (share) => `${Math.round(100 * share)} % after a wait`,
    of: (all) =>
      sum(all, (it) => it.contended_grants) / sum(all, (it) => it.grants),
  },
];

function bars(values, width, highest, label) {
  const bar = (value, index) =>
    value > 0
      ? `M${width - values.length + index} 100h1v${-Math.max(2, (100 * value) / highest).toFixed(1)}h-1z`
      : "";
  const picture = {
    viewBox: `0 0 ${width} 100`,
    preserveAspectRatio: "none",
    role: "img",
    "aria-label": label,
  };
  return element(
    "svg",
    picture,
    element("path", { d: values.map(bar).join("") }),
  );
}

export function graphs(activity) {
  if (!activity.length) return [];
  const width = Math.max(INTERVALS_MIN, activity.length),
    period = `last ${Math.ceil((width * INTERVAL_SECONDS) / 60)} minutes`;
  return GRAPHS.map(({ title, text, of }) => {
    const values = activity.map((it) => of([it])),
      highest = Math.max(0, ...values.filter(Number.isFinite));
    const recent = of(activity.slice(-RECENT_INTERVALS)),
      peak =
        highest > 0
          ? `highest: ${text(highest).replace(" after a wait", "")}`
          : "";
    return element(
      "div",
      { class: "tile" },
      element("h2", {}, title),
      element("strong", {}, Number.isNaN(recent) ? "–" : text(recent)),
      bars(
        values,
        width,
        highest,
        `${title} in the ${period}, ${peak || "none"}`,
      ),
      element("div", { class: "axis" }, note(period), note(peak)),
    );
  });
}
