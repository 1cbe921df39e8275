"""Reads the invitation in `TICKETLOCK_INVITATION`.

crates/input/src/invitation.rs defines the format. An invitation is a secret, so no
error quotes it.
"""

import base64
import hashlib
import json
import os
import re
from dataclasses import dataclass, field

VARIABLE = "TICKETLOCK_INVITATION"
_START = "tli1_"
_PARTS = re.compile(r"([^.]*)\.(.{8})(.*)")
_ENDPOINT = re.compile(r"https://[\w.:\[\]-]+", re.ASCII)
_TOKEN = re.compile(r"[!-~]+")
_DAMAGED = "the invitation is truncated or corrupt; copy the whole line again"


@dataclass(frozen=True)
class Invitation:
    endpoints: list[str]
    token: str = field(repr=False)
    # The CA certificates, as concatenated DER. If empty, the default CAs apply.
    authorities: bytes


def from_environment(endpoints: list[str]) -> Invitation | None:
    """Returns the invitation if it lists all of the application's own endpoints.

    No other server may receive its token. A malformed invitation lists none, and is an
    error only if it has to supply them.
    """
    text = os.environ.get(VARIABLE, "")
    if not text.removeprefix("\ufeff").strip():
        return None
    try:
        invitation = _parse(text)
    except ValueError as error:
        if endpoints:
            return None
        raise ValueError(f"{VARIABLE}: {error}") from None
    is_listed = all(_with_port(url) in invitation.endpoints for url in endpoints)
    return invitation if is_listed else None


def _parse(text: str) -> Invitation:
    """Finds the invitation in a text, which may be wrapped or quoted."""
    line = re.sub(r"[^\w.-]", "", text, flags=re.ASCII)
    _, start, rest = line.partition(_START)
    if not start and re.match(r"tli\d+_", line):
        raise ValueError("the invitation uses a newer format; upgrade this library")
    if not start:
        raise ValueError(
            f"the invitation does not start with {_START}; "
            "use the whole line printed by `ticketlock invite`"
        )

    parts = _PARTS.fullmatch(rest)
    if not parts:
        raise ValueError(_DAMAGED)
    content, checksum, rest = parts.groups()
    if not hashlib.sha256(content.encode()).hexdigest().startswith(checksum):
        raise ValueError(_DAMAGED)
    if _START in rest:
        raise ValueError("found multiple invitations; use only one")

    try:
        return _decode(content)
    except KeyError, TypeError, ValueError:
        raise ValueError(_DAMAGED) from None


def _decode(content: str) -> Invitation:
    fields = json.loads(base64.urlsafe_b64decode(content + "=" * (-len(content) % 4)))
    endpoints = fields["endpoints"]
    token = fields["token"]
    is_encrypted = all(map(_ENDPOINT.fullmatch, endpoints))
    if not endpoints or not is_encrypted or not _TOKEN.fullmatch(token):
        raise ValueError(_DAMAGED)

    authorities = [
        base64.b64decode(text, validate=True) for text in fields["authorities"]
    ]
    return Invitation(list(map(_with_port, endpoints)), token, b"".join(authorities))


def _with_port(url: str) -> str:
    """Drops a final slash, and adds the port that an invitation may omit."""
    url = url.rstrip("/")
    return url if re.search(r":\d+$", url) else f"{url}:443"
