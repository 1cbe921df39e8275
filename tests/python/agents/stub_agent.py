"""The agent program for generated gRPC stubs: see `api_agent.py`."""

import contextlib
from collections.abc import Iterator

import grpc
from google.protobuf import json_format, message
from stubs import lock_pb2, service_pb2_grpc

from agents.api_agent import (
    CALL_SECONDS,
    CallError,
    Message,
    access_headers,
    authority,
    endpoints,
    serve,
)

# By default, a channel waits for up to two minutes before it connects again.
CHANNEL_OPTIONS = [
    (f"grpc.{limit}_reconnect_backoff_ms", 300) for limit in ("initial", "min", "max")
]


def to_wire(method: str, request: Message) -> message.Message:
    return json_format.ParseDict(request, getattr(lock_pb2, f"{method}Request")())


def from_wire(response: message.Message) -> Message:
    return json_format.MessageToDict(response, preserving_proto_field_name=True)


def open_channel(url: str) -> grpc.Channel:
    _, _, address = url.partition("://")
    if certificate := authority():
        credentials = grpc.ssl_channel_credentials(certificate.encode())
        return grpc.secure_channel(address, credentials, CHANNEL_OPTIONS)
    return grpc.insecure_channel(address, CHANNEL_OPTIONS)


class StubApi:
    """Goes to the next server after a failure."""

    def __init__(self) -> None:
        channels = [open_channel(url) for url in endpoints()]
        self.servers = [
            service_pb2_grpc.LockServiceStub(channel) for channel in channels
        ]
        self.current = 0
        self.metadata = tuple(access_headers().items())

    def call(self, method: str, request: Message) -> Message:
        with self._server() as server:
            return from_wire(
                getattr(server, method)(
                    to_wire(method, request),
                    timeout=CALL_SECONDS,
                    metadata=self.metadata,
                )
            )

    def lock(self, request: Message, *, is_detached: bool) -> Iterator[Message]:
        with self._server() as server:
            stream = server.Lock(to_wire("Lock", request), metadata=self.metadata)
            for response in stream:
                if is_detached and response.HasField("granted"):
                    stream.cancel()
                yield from_wire(response)

    @contextlib.contextmanager
    def _server(self) -> Iterator[service_pb2_grpc.LockServiceStub]:
        server = self.current
        try:
            yield self.servers[server]
        except grpc.RpcError as error:
            self.current = (server + 1) % len(self.servers)
            raise CallError from error


if __name__ == "__main__":
    serve(StubApi())
