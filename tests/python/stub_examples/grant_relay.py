"""A program that relays connections to the local server, and disturbs grants on their way.

It prints its endpoint, and `connection` for each new connection. For each new fencing token, it prints `grant TOKEN`, and holds the
grant back until it has read a line with two of these words: the first is for this grant, and the
second for its repetitions.

- `forward` passes the grant on.
- `close` closes the connection.
- `reset` resets the stream, as a proxy does. The client gets an error without a reason.
- `swallow` keeps the connection open, but forwards nothing more on it.

With `--hold-releases`, it treats the response to a successful `Unlock` in the same way, and prints `release`.
With `--hold-request`, it does so with the first request, prints `request`, and never forwards the client's cancellation of it.
"""

import os
import socket
import struct
import sys
import threading

from proxies.stream_relay import (
    DATA,
    HEADER_BYTES,
    HEADERS,
    INTERNAL_ERROR,
    RST_STREAM,
    RelayedConnection,
    Relay,
)
from stubs import lock_pb2

GOAWAY = 7
MESSAGE_HEADER = struct.Struct(">?I")
RELEASED = lock_pb2.UnlockResponse(result="UNLOCK_RESULT_RELEASED").SerializeToString()

asking = threading.Lock()
actions_for_repetitions: dict[str, str] = {}


def granted_token(frame: bytes) -> int | None:
    """The server's messages are so small that none spans two frames."""
    if not frame or frame[3] != DATA:
        return None
    rest = frame[HEADER_BYTES:]
    while rest:
        _, length = MESSAGE_HEADER.unpack_from(rest)
        end = MESSAGE_HEADER.size + length
        # The responses to Renew and Unlock have no field that could be read as a grant.
        message = lock_pb2.LockResponse.FromString(rest[MESSAGE_HEADER.size : end])
        if message.HasField("granted"):
            return message.granted.fencing_token
        rest = rest[end:]
    return None


def is_release(frame: bytes) -> bool:
    return frame[HEADER_BYTES + MESSAGE_HEADER.size :] == RELEASED


def action_for(event: str) -> str:
    with asking:
        if event in actions_for_repetitions:
            return actions_for_repetitions[event]
        os.write(1, f"{event}\n".encode())
        action, actions_for_repetitions[event] = input().split()
        return action


def delay_request(frame: bytes) -> str:
    if not frame or frame[3] in (RST_STREAM, GOAWAY):
        return "swallow"
    return action_for("request") if frame[3] == HEADERS else "forward"


class DisturbedConnection(RelayedConnection):
    def setup(self) -> None:
        os.write(1, b"connection\n")

    def read_frame(self, source: socket.socket) -> bytes:
        frame = super().read_frame(source)
        action = "forward"
        if "--hold-releases" in sys.argv and is_release(frame):
            action = action_for("release")
        elif "--hold-request" in sys.argv and source is self.request:
            action = delay_request(frame)
        elif source is self.upstream and (token := granted_token(frame)):
            action = action_for(f"grant {token}")

        if action == "close":
            return b""
        if action == "reset":
            (stream,) = struct.unpack(">I", frame[5:HEADER_BYTES])
            return struct.pack(">IBBII", 4, RST_STREAM, 0, stream, INTERNAL_ERROR)[1:]
        if action == "swallow":
            threading.Event().wait()
        return frame


if __name__ == "__main__":
    relay = Relay(("127.0.0.1", 8476))
    relay.RequestHandlerClass = DisturbedConnection
    print(f"http://127.0.0.1:{relay.server_address[1]}", flush=True)
    threading.Event().wait()
