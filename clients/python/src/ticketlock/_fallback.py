"""The default endpoint, for a client that was configured without one.

Locks on a local server do not exclude locks on the team's server, so there is no default
if this machine was set up for another server. The client does not use the files of
`ticketlock join` by itself, because that would send a developer's test run to
production.
"""

from __future__ import annotations

import contextlib
import os
import re

from ticketlock._files import NOT_UTF8

_ENDPOINT = "http://127.0.0.1:8476"
_SAME_SERVER = re.compile(rb"(http://)?(127\.0\.0\.1|localhost):8476/?")
_ASSIGNMENT = re.compile(
    rb"""(?:^|[\r\n])[^#\w\r\n]*(?:export +)?TICKETLOCK_ENDPOINT=["']?([^\s"']+)"""
)
_FILE_BYTES_MAX = 64 * 1024


def endpoint() -> str:
    """Returns the default endpoint. Fails if a file of `join` names another server."""
    if problem := _describe_other_server():
        raise ValueError(
            f"no endpoint is configured, but {problem}, "
            f"or pass an endpoint ({_ENDPOINT} for a local server)"
        )
    return _ENDPOINT


def _describe_other_server() -> str | None:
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
