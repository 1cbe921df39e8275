"""Converts the holders that the server reports, and describes them in error messages."""

from __future__ import annotations

import re

from ticketlock import _api
from ticketlock.info import Holder
lazy from ticketlock import _messages

# Control characters, line separators and bidirectional controls, with which a holder's
# name or metadata could forge a log line.
_CONTROLS = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")


def to_holder(wire: _messages.Holder) -> Holder:
    return Holder(
        owner=wire.owner,
        mode=mode_name(wire),
        metadata=dict(wire.metadata),
        fencing_token=wire.fencing_token,
        lease_left=_api.seconds(wire.lease_left),
        held=_api.seconds(wire.held),
    )


def mode_name(wire: _messages.Holder | _messages.Waiter) -> str:
    return _api.enum_name("LockMode", wire.mode).removeprefix("LOCK_MODE_")


def describe(holder: Holder) -> str:
    """Omits the `command` entry, because a command line can contain secrets."""
    held = f"{int(holder.held * 1000)}ms" if holder.held < 1 else f"{holder.held:.1f}s"
    text = (
        f"held by {holder.owner or 'another client'} for {held} "
        f"with fencing token {holder.fencing_token}"
    )
    entries = [
        f"{name}={value}"
        for name, value in sorted(holder.metadata.items())
        if name != "command"
    ]
    if entries:
        text += f" ({', '.join(entries)})"
    return _CONTROLS.sub(lambda control: f"\\u{ord(control[0]):04x}", text)
