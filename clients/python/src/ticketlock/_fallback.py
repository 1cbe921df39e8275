"""The default endpoint, for a client that was configured without one.

Locks on a local server do not exclude locks on the team's server, so the client warns
if this machine was set up for another server.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import threading

from ticketlock._files import NOT_UTF8

_ENDPOINT = "http://127.0.0.1:8476"
_SAME_SERVER = re.compile(rb"(http://)?(127\.0\.0\.1|localhost):8476/?")
_ASSIGNMENT = re.compile(
    rb"""(?:^|[\r\n])[^#\w\r\n]*(?:export +)?TICKETLOCK_ENDPOINT=["']?([^\s"']+)"""
)
_FILE_BYTES_MAX = 64 * 1024
# Acquired by the first warning and never released.
_warned = threading.Lock()


def endpoint() -> str:
    """Returns the default endpoint. Logs the warning at most once per process."""
    unused = _describe_unused_server()
    if unused and _warned.acquire(blocking=False):
        logging.getLogger("ticketlock").warning(
            "TICKETLOCK_ENDPOINT is not set, so the client uses %s, although %s",
            _ENDPOINT,
            unused,
        )
    return _ENDPOINT


def _describe_unused_server() -> str | None:
    if os.environ.get("TICKETLOCK_INVITATION", "").strip():
        return (
            "TICKETLOCK_INVITATION points to another server; "
            "pass the invitation to `ticketlock join` and load the resulting client.env"
        )
    for folder in _join_directories():
        file = f"{folder}/client.env"
        content = _read(file)
        if b"\0" in content:
            return f"{file} may point to another server, but is {NOT_UTF8}"
        if not all(map(_SAME_SERVER.fullmatch, _ASSIGNMENT.findall(content))):
            return (
                f"{file} points to another server; load that file into the environment"
            )
    return None


def _join_directories() -> list[str]:
    folders = [os.path.expanduser("~/.config/ticketlock")]
    # Windows has no `pwd` module, and a container's user may have no name.
    with contextlib.suppress(ImportError, KeyError):
        import pwd

        folders.append(f"/etc/ticketlock/users/{pwd.getpwuid(os.geteuid()).pw_name}")
    return [*folders, "/etc/ticketlock"]


def _read(file: str) -> bytes:
    """Returns the start of an optional file, or nothing if it is unreadable."""
    # Opening a named pipe would block.
    if not os.path.isfile(file):
        return b""
    try:
        with open(file, "rb") as stream:
            return stream.read(_FILE_BYTES_MAX)
    except OSError:
        return b""
