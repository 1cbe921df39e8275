"""Tests that the dashboard file matches Grafana's schema and has the intended layout. These tests start no processes."""

import itertools
import re
import unittest
from typing import Any

import dashboard
import yaml
from support.paths import ROOT

from operations import dashboard_schema

Json = dict[str, Any]

GRID_WIDTH = 24
SCREEN_HEIGHT = 20
FIRST_SCREEN = [
    *("Ready", "Servers", "Warnings", "Monitored jobs", "Grants", "Waiting"),
    *("Acquisition rate", "Contention", "Mean hold time"),
    *("Timeouts and refusals", "Who waits now"),
]

REMOVE = object()
# Each entry has the title of a panel or row (empty for the dashboard), a path in it, the new value, and the expected problem.
DEFECTS: list[tuple[str, str, object, str]] = [
    ("", "refesh", "10s", "unknown field"),
    ("", "schemaVersion", "39", "not of type int"),
    ("", "schemaVersion", REMOVE, "missing field"),
    ("", "graphTooltip", 3, "not one of"),
    ("", "graphTooltip", True, "not one of"),
    ("", "tags", "ticketlock", "not of type list"),
    ("", "templating.list.1.type", "querry", "not one of"),
    ("Do the jobs run?", "colapsed", True, "unknown field"),
    ("Do the jobs run?", "collapsed", "false", "not of type bool"),
    ("Do the jobs run?", "panels", REMOVE, "missing field"),
    ("Ready", "options.graphMode", "bars", "not one of"),
    ("Ready", "options.legend", {}, "unknown field"),
    (
        "Ready",
        "fieldConfig.defaults.mappings.0.options.1.txt",
        "ready",
        "unknown field",
    ),
    ("Hold time of all keys", "type", "timeserie", "not one of"),
    ("Hold time of all keys", "gridPos.w", 7.5, "not of type int"),
    ("Hold time of all keys", "gridPos.h", None, "not of type int"),
    ("Hold time of all keys", "fieldConfig.defaults.min", False, "not of type float"),
    (
        "Hold time of all keys",
        "fieldConfig.defaults.thresholds.mode",
        "relative",
        "not one of",
    ),
    ("Commit latency", "titel", "Commits", "unknown field"),
    ("Commit latency", "options.legend.placement", "left", "not one of"),
    ("Commit latency", "fieldConfig.defaults.custom.drawStyle", "curve", "not one of"),
    ("Commit latency", "fieldConfig.defaults.custom.line_width", 1, "unknown field"),
    ("Commit latency", "targets.1.expr", REMOVE, "missing field"),
    ("Commit latency", "targets.1.instant", 0, "not of type bool"),
    ("Commit latency", "targets.1.datasource.uuid", "a", "unknown field"),
    ("Releases and stores", "options.cellHeight", "small", "not one of"),
    ("Releases and stores", "transformations.0.id", 1, "not of type str"),
]


class SchemaTest(unittest.TestCase):
    def test_the_dashboard_matches_the_schema(self) -> None:
        found = dashboard_schema.find_problems(dashboard.load())
        self.assertEqual(found, [], "\n" + "\n".join(found))

    def test_each_defect_is_noticed(self) -> None:
        """Each defect in a copy of the dashboard causes exactly one problem, which names the field."""
        for title, path, value, expected in DEFECTS:
            with self.subTest(title=title, path=path, value=value):
                board = dashboard.load()
                change(find_panel(board, title) if title else board, path, value)
                found = dashboard_schema.find_problems(board)
                self.assertEqual(len(found), 1, found)
                self.assertRegex(found[0], rf"\.{path.split('.')[-1]}: .*{expected}")


class GuideTest(unittest.TestCase):
    def test_the_guide_fits_beside_other_jobs_and_data_sources(self) -> None:
        guide = (ROOT / "docs/operate/monitoring.md").read_text()
        settings: Json = {}
        for file in re.findall(r"<<END\n(.*?)\nEND", guide, re.DOTALL):
            settings |= yaml.safe_load(file)
        (job,) = settings["scrape_configs"]
        (source,) = settings["datasources"]
        selected = dashboard.load()["templating"]["list"][0]["current"]

        self.assertEqual(job["scrape_interval"], source["jsonData"]["timeInterval"])
        self.assertEqual(source["name"], "Ticketlock")
        self.assertEqual(source["uid"], selected["value"])


class LayoutTest(unittest.TestCase):
    def setUp(self) -> None:
        self.board = dashboard.load()
        self.rows = [panel for panel in self.board["panels"] if panel["type"] == "row"]

    def test_the_first_screen_has_the_essential_panels(self) -> None:
        """Only these panels are outside of collapsed rows, and all of them are visible without scrolling."""
        visible = [panel for panel in self.board["panels"] if panel["type"] != "row"]
        self.assertEqual([panel["title"] for panel in visible], FIRST_SCREEN)
        self.assertLessEqual(
            max(rows_of_grid(panel).stop for panel in visible), SCREEN_HEIGHT
        )

    def test_all_other_panels_are_in_collapsed_rows(self) -> None:
        """In Grafana's format, a collapsed row contains its panels, and an open row is followed by them."""
        self.assertEqual(self.board["panels"][-len(self.rows) :], self.rows)
        for row in self.rows:
            self.assertTrue(
                row["collapsed"] and row["title"] and row["panels"], row["title"]
            )

    def test_panels_fill_the_grid_without_overlap(self) -> None:
        """This holds for the initial view, and for the contents of each collapsed row."""
        self.check_grid(self.board["panels"])
        for row in self.rows:
            self.check_grid([row, *row["panels"]])

    def test_no_panel_shows_an_old_value_as_the_present_one(self) -> None:
        """The last point of a range can be old, so numbers come from instant queries, and legends leave it out."""
        for panel in dashboard.panels(self.board):
            with self.subTest(panel["title"]):
                if panel["type"] == "timeseries":
                    self.assertEqual(panel["options"]["legend"]["calcs"], [])
                    continue
                for target in panel["targets"]:
                    self.assertTrue(target["instant"] and not target["range"])

    def test_the_present_state_does_not_depend_on_the_time_range(self) -> None:
        """Grafana derives all its variables for intervals from that range."""
        for panel in dashboard.panels(self.board):
            for target in panel["targets"]:
                if target["instant"]:
                    self.assertNotIn("$__", target["expr"], panel["title"])

    def test_idle_prefixes_come_last_in_the_table(self) -> None:
        """Only five rows are visible, and a stuck holder has no waiters if they give up quickly."""
        order = find_panel(self.board, "Who waits now")["options"]["sortBy"]
        descending = [it["displayName"] for it in order if it["desc"]]
        self.assertEqual(descending, ["Waiting", "Oldest hold", "Held"])

    def test_ids_and_titles_are_unique(self) -> None:
        for key in ("id", "title"):
            values = [
                panel[key] for panel in (*self.rows, *dashboard.panels(self.board))
            ]
            self.assertCountEqual(values, set(values))

    def test_no_query_is_skipped(self) -> None:
        """The list of queries that test_dashboard.py runs on Prometheus includes those in collapsed rows."""
        self.assertEqual(
            len(list(dashboard.queries(self.board))),
            dashboard.PATH.read_text(encoding="utf-8").count('"expr"'),
        )

    def check_grid(self, panels: list[Json]) -> None:
        """Checks that the panels are in reading order, and cover a rectangle of the full width exactly once."""
        corners = [(panel["gridPos"]["y"], panel["gridPos"]["x"]) for panel in panels]
        self.assertEqual(corners, sorted(corners))
        titles: dict[tuple[int, int], str] = {}
        for panel in panels:
            left, width = panel["gridPos"]["x"], panel["gridPos"]["w"]
            for cell in itertools.product(
                rows_of_grid(panel), range(left, left + width)
            ):
                self.assertIsNone(
                    titles.get(cell), f"this panel overlaps with {panel['title']}"
                )
                titles[cell] = panel["title"]
        rectangle = itertools.product(
            range(rows_of_grid(panels[0]).start, rows_of_grid(panels[-1]).stop),
            range(GRID_WIDTH),
        )
        self.assertEqual(
            set(titles),
            set(rectangle),
            f"a gap or a panel outside of the grid below {panels[0]['title']}",
        )


def rows_of_grid(panel: Json) -> range:
    return range(panel["gridPos"]["y"], panel["gridPos"]["y"] + panel["gridPos"]["h"])


def find_panel(board: Json, title: str) -> Json:
    return next(
        panel
        for panel in (*board["panels"], *dashboard.panels(board))
        if panel["title"] == title
    )


def change(node: Any, path: str, value: object) -> None:
    """Sets or removes the field at a path such as `targets.0.expr`."""
    *parents, name = path.split(".")
    for parent in parents:
        node = node[int(parent) if isinstance(node, list) else parent]
    if value is REMOVE:
        del node[name]
    else:
        node[name] = value
