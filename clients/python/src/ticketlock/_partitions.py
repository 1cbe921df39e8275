"""Remembers which servers own which keys, from their `WRONG_PARTITION` errors."""

from __future__ import annotations

import logging
from urllib.parse import SplitResult

from ticketlock._settings import Settings
from ticketlock.errors import Error

Endpoints = tuple[SplitResult, ...]
# Two partitions can refer to each other until both have read a new assignment, so all
# hops but the first have a pause.
_HOPS_MAX = 8
_HOP_SECONDS = 0.2
# A store has at most 1,000 prefixes. Older servers do not name the prefix, and then
# each key needs an entry.
_ROUTES_MAX = 4096


class Partitions:
    def __init__(self, settings: Settings, follows: bool) -> None:
        self._settings = settings
        self._follows = follows
        self._default = tuple(settings.endpoints)
        # By prefix, the oldest first.
        self._routes: dict[str, Endpoints] = {}

    def endpoints(self, key: str) -> Endpoints:
        prefix = self._longest_prefix(key) if self._routes else None
        return self._default if prefix is None else self._routes[prefix]

    def follow(
        self, key: str, error: Exception, source: SplitResult, hops: int
    ) -> float | None:
        """Learns from the error of the server `source`.

        Returns the pause before the next attempt, or `None` if the error is final.
        """
        if (
            not self._follows
            or not isinstance(error, Error)
            or error.reason != "WRONG_PARTITION"
            or hops >= _HOPS_MAX
        ):
            return None
        endpoints = []
        for url in filter(None, error.metadata.get("endpoints", "").split(",")):
            try:
                endpoint = self._settings.parse(url)
                if source.scheme == "https" and endpoint.scheme != "https":
                    raise ValueError(
                        f"endpoint {url!r}: cannot follow a partition redirect from "
                        "TLS to plaintext; configure the servers to "
                        "advertise https addresses"
                    )
                endpoints.append(endpoint)
            except ValueError as problem:
                logging.getLogger("ticketlock").warning(
                    "ignoring a partition redirect for lock %s: %s", key, problem
                )
        if not endpoints:
            return None
        prefix = error.metadata.get("prefix", key)
        if not key.startswith(prefix):
            prefix = key
        # Longer prefixes are out of date, and would lead to the wrong server again.
        known = self._longest_prefix(key)
        while known is not None and len(known) >= len(prefix):
            del self._routes[known]
            known = self._longest_prefix(key)
        if len(self._routes) >= _ROUTES_MAX:
            oldest = next(iter(self._routes))
            del self._routes[oldest]
        self._routes[prefix] = tuple(endpoints)
        return _HOP_SECONDS if hops else 0.0

    def _longest_prefix(self, key: str) -> str | None:
        for length in range(len(key), -1, -1):
            if key[:length] in self._routes:
                return key[:length]
        return None
