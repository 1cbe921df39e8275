// Remembers the places that the user has seen, so that going back restores the scroll position, and still shows data
// while the server is unavailable. Nothing outlives the page.

/* global scrollY */

import { currentPlace, link, state } from "./state.js";

const VISITS_MAX = 20;

/** The latest visit to each place, by its link, least recently loaded first. */
const visits = new Map();

/** Returns the `scrollY` that a place had last, and its `view`: the fields of `state` that belong to it. */
export const lastVisit = (place) => visits.get(link(place));

/** Call this whenever the view's data has changed. */
export function rememberView() {
  const { data, extra, place, loadedAt } = state;
  visits.delete(link(place));
  visits.set(link(place), { view: { data, extra, place, loadedAt }, scrollY });
  if (visits.size > VISITS_MAX) visits.delete(visits.keys().next().value);
}

export const forgetVisits = () => visits.clear();

// The browser would restore the position before the view has loaded.
history.scrollRestoration = "manual";
addEventListener("scroll", () => {
  // The URL changes before the view does, and the page can scroll in between.
  const isShown = state.data && link(currentPlace()) === link(state.place);
  const visit = isShown && lastVisit(state.place);
  if (visit) visit.scrollY = scrollY;
});
