// The graphs of the last hour.

import { element, note } from "../elements.js";
import { age, seconds } from "../text.js";

/** The graphs of a server that has just started are this long, so that their first bars can be seen. */
const INTERVALS_MIN = 10;
const INTERVAL_SECONDS = 30;
/** The figure above a graph is for this number of intervals, the last of which has only begun. */
const RECENT_INTERVALS = 3;

const sum = (intervals, value) =>
  intervals.reduce((total, interval) => total + Number(value(interval)), 0);
const rateText = (rate) =>
  rate >= 1
    ? `${Number(rate.toPrecision(3)).toLocaleString()} per second`
    : `${Math.round(60 * rate)} per minute`;

/** `of` returns the value for some intervals, or NaN if they have none. */
const GRAPHS = [
  {
    title: "Acquisitions",
    text: rateText,
    of(intervals) {
      const grants = sum(intervals, (interval) => interval.grants);
      const length = sum(intervals, (interval) => seconds(interval.length));
      return grants / Math.max(INTERVAL_SECONDS, length);
    },
  },
  {
    title: "Mean hold time",
    text: age,
    of(intervals) {
      const latest = intervals.findLast((interval) => interval.mean_hold);
      return latest ? seconds(latest.mean_hold) : NaN;
    },
  },
  {
    title: "Contention",
    text: (share) => `${Math.round(100 * share)} % after a wait`,
    of(intervals) {
      const contended = sum(intervals, (interval) => interval.contended_grants);
      const grants = sum(intervals, (interval) => interval.grants);
      return contended / grants;
    },
  },
];

/** Returns a bar chart with room for `width` bars. The last value is at the right edge, and `highest` has the full height. */
function bars(values, width, highest, label) {
  const bar = (value, index) => {
    if (Number.isNaN(value) || value <= 0) return "";
    const left = width - values.length + index;
    const height = Number(Math.max(2, (100 * value) / highest).toFixed(1));
    // This path is a rectangle of width 1 that stands on the bottom edge.
    return `M${left} 100h1v${-height}h-1z`;
  };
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

/** Returns one tile for each graph. `activity` has the intervals of the server, the oldest first. */
export function graphs(activity) {
  if (!activity.length) return [];
  const width = Math.max(INTERVALS_MIN, activity.length);
  const period = `last ${Math.ceil((width * INTERVAL_SECONDS) / 60)} minutes`;
  return GRAPHS.map(({ title, text, of }) => {
    const values = activity.map((interval) => of([interval]));
    const highest = Math.max(0, ...values.filter(Number.isFinite));
    const recent = of(activity.slice(-RECENT_INTERVALS));
    const peak =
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
