"""Sends a panel's queries to Prometheus as Grafana does for a time range, with "All" selected in each variable."""

import math
from dataclasses import dataclass
from typing import Any

import dashboard

MINUTE = 60
HOUR = 60 * MINUTE
DAY = 24 * HOUR
# Without `maxDataPoints`, Grafana asks for one point per pixel of the panel's width.
PANEL_PIXELS = 1000


@dataclass(frozen=True)
class Zoom:
    """A time range and its resolution, in seconds. `scrape_interval` is the setting of the data source."""

    length: int
    step: int
    scrape_interval: int

    @classmethod
    def of(cls, panel: dict[str, Any], length: int, scrape_interval: int) -> Zoom:
        points = panel.get("maxDataPoints", PANEL_PIXELS)
        step = math.ceil(length / points / scrape_interval) * scrape_interval
        return cls(length, step, scrape_interval)

    def query(
        self, prometheus: dashboard.Prometheus, target: dict[str, Any], end: int
    ) -> Any:
        """Returns the result with its statistics. The points of a graph are at multiples of the step, up to `end`."""
        rate_interval = max(self.step + self.scrape_interval, 4 * self.scrape_interval)
        variables = {
            **dict.fromkeys(("job", "instance", "prefix"), ".+"),
            "__interval": f"{self.step}s",
            "__rate_interval": f"{rate_interval}s",
            "__range": f"{self.length}s",
        }
        query = dashboard.expand(target["expr"], variables)
        if target["instant"]:
            return prometheus.api("query", query=query, time=end, stats="all")
        return prometheus.api(
            "query_range",
            query=query,
            start=(end - self.length) // self.step * self.step,
            end=end // self.step * self.step,
            step=self.step,
            stats="all",
        )
