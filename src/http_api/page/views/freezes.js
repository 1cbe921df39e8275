// The list of freezes.

import { listPermitted } from "../api.js";
import { actionButton } from "../dialog.js";
import { element, moment, note, table } from "../elements.js";
import { state } from "../state.js";
import { endTime } from "../times.js";
import {
  buttons,
  freezeButtons,
  frozenKeys,
  heading,
  nextOffset,
  pageLinks,
  scopeBanner,
} from "./parts.js";

export const FREEZE_COLUMNS = [
  { title: "Keys", cell: frozenKeys, isWide: true },
  { title: "Reason", cell: (freeze) => freeze.reason },
  { title: "By", cell: (freeze) => freeze.by },
  {
    title: "Until",
    cell: (freeze) => [
      endTime(freeze.until),
      !state.showsExactTimes && note(moment(freeze.until)),
    ],
  },
  {
    title: "Actions",
    cell: (freeze) => buttons(freezeButtons(freeze)),
    isNarrow: true,
  },
];

export const freezesView = {
  load: ({ prefix, offset }) => listPermitted("freezes", { prefix, offset }),
  render: ({ freezes, total, scope }, place) => [
    heading(
      "Freezes",
      place,
      actionButton("freeze", place.prefix, { asksKey: true }),
    ),
    scopeBanner(scope),
    table("Freezes", FREEZE_COLUMNS, freezes, { hasTitle: false }) ??
      element(
        "p",
        {},
        "Nothing is frozen. A freeze blocks new grants for a key or a prefix, such as deploy/.",
      ),
    pageLinks(place, nextOffset(place, freezes, total)),
  ],
};
