"""Caches which servers own which key prefixes, based on `WRONG_PARTITION` errors."""

from __future__ import annotations

import logging
from urllib.parse import SplitResult

from ticketlock._settings import Settings
from ticketlock.errors import Error

Endpoints = tuple[SplitResult, ...]
# Two partitions can redirect to each other until both have read a new assignment, so
# every redirect after the first is delayed.
_HOPS_MAX = 8
_HOP_SECONDS = 0.2
# Bound: cached prefix routes. A store has at most 1,000 prefixes.
_ROUTES_MAX = 4096


class Partitions:
    def __init__(self, settings: Settings, follows: bool) -> None:
        self._settings = settings
        self._follows = follows
        self._default = tuple(settings.endpoints)
        # Endpoints by key prefix, oldest entry first.
        self._routes: dict[str, Endpoints] = {}

    def endpoints(self, key: str) -> Endpoints:
        prefix = self._longest_prefix(key) if self._routes else None
        return self._default if prefix is None else self._routes[prefix]

    def follow(
        self, key: str, error: Exception, source: SplitResult, hops: int
    ) -> float | None:
        """Updates the routes if `error`, from the server `source`, is a redirect.

        Returns the delay before retrying, or `None` if the call should fail.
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
        # Remove cached prefixes of this key that are at least as long. They are stale,
        # and would route it to the wrong server again.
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
