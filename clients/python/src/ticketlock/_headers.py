"""Validates the application's custom headers. Errors never include a header value."""

from __future__ import annotations

import re
from collections.abc import Mapping

# The version must match pyproject.toml. It is hard-coded because bundled applications
# have no package metadata.
USER_AGENT = "ticketlock-python/0.14.0"
# The header names that gRPC allows.
_NAME = re.compile(r"[0-9A-Za-z_.-]+")
# Headers that gRPC sets itself or that HTTP/2 forbids.
_RESERVED = (
    "connection",
    "content-length",
    "content-type",
    "host",
    "http2-settings",
    "keep-alive",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
)


def checked(headers: object) -> dict[str, str]:
    """Validates the headers and returns them with lowercase names."""
    if headers is None:
        return {}
    if not isinstance(headers, Mapping):
        raise TypeError(
            f"headers: expected a dictionary of strings, got {type(headers).__name__}"
        )
    result = {}
    for given_name, value in headers.items():
        name = _checked_name(given_name)
        if name in result:
            raise ValueError(
                f"headers: {name!r} is specified more than once; "
                "header names are case-insensitive"
            )
        result[name] = _checked_value(name, value)
    if "user-agent" in result:
        result["user-agent"] = f"{USER_AGENT} {result['user-agent']}".strip()
    return result


def _checked_name(name: object) -> str:
    if not isinstance(name, str):
        raise TypeError(
            f"headers: expected header names to be strings, got {type(name).__name__}"
        )
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"headers: the name {_without_value(name)!r} is invalid; "
            "expected letters, digits, `-`, `_` and `.`"
        )
    name = name.lower()
    if name in _RESERVED or name.startswith("grpc-"):
        raise ValueError(f"headers: {name!r} is reserved for gRPC or HTTP/2; remove it")
    if name.endswith("-bin"):
        raise ValueError(
            f"headers: {name!r} names a binary header, which is not supported; "
            "remove the `-bin` suffix"
        )
    return name


def _without_value(name: str) -> str:
    """Redacts the value in case `name` is a whole `name: value` line. A leading colon
    marks a pseudo-header and is not a separator.
    """
    colon = name.find(":", 1)
    return name if colon < 0 else f"{name[:colon]}:..."


def _checked_value(name: str, value: object) -> str:
    if not isinstance(value, str):
        raise TypeError(
            f"headers: expected a string for {name!r}, got {type(value).__name__}"
        )
    if not (value.isascii() and value.isprintable()):
        raise ValueError(
            f"headers: the value of {name!r} is invalid; "
            "expected one line of printable ASCII"
        )
    # HTTP/2 forbids leading and trailing whitespace.
    return value.strip()
