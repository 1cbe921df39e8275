"""Attacks of a client that may connect to the server. Each one is a function that runs until its process is killed.

`python3 attacks.py NAME GRPC HTTP` runs one of them. It prints `ready` as soon as the preparation is done. The attacker uses the token in the
variable TICKETLOCK_TOKEN, if there is one.
"""

import collections
import itertools
import os
import pathlib
import socket
import sys
import threading

sys.dont_write_bytecode = True
sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "tests/python"))

import grpc  # noqa: E402
from google.protobuf.duration_pb2 import Duration  # noqa: E402

import stubs  # noqa: E402

locks_pb, session_pb, service = stubs.lock_pb2, stubs.session_pb2, stubs.service_pb2_grpc
LOCKS_PER_SESSION = 10_000
CALLS_PER_MESSAGE = 1_000
HOUR = Duration(seconds=3600)
TOKEN = os.environ.get("TICKETLOCK_TOKEN")


class Authorization(grpc.UnaryUnaryClientInterceptor, grpc.UnaryStreamClientInterceptor, grpc.StreamStreamClientInterceptor):
    """Adds the token to all calls."""

    def intercept_unary_unary(self, continuation, details, request):
        return continuation(details._replace(metadata=[("authorization", f"Bearer {TOKEN}")]), request)

    intercept_unary_stream = intercept_stream_stream = intercept_unary_unary


def connect(address):
    """Returns a new connection. gRPC would share one between channels with the same options."""
    channel = grpc.insecure_channel(address, options=[("grpc.use_local_subchannel_pool", 1)])
    return grpc.intercept_channel(channel, Authorization()) if TOKEN else channel


class Session:
    """A session that sends as fast as it can, and only reads if it is told to."""

    def __init__(self, address, owner="attacker"):
        self.channel = connect(address)
        self.messages = iter(())
        self.numbers = itertools.count(2)
        self.more = threading.Semaphore(0)
        hello = session_pb.SessionRequest(number=1, hello=session_pb.Hello(owner=owner))
        self.responses = service.LockServiceStub(self.channel).Session(self._requests(hello))

    def _requests(self, hello):
        yield hello
        while True:
            self.more.acquire()
            for message in self.messages:
                message.number = next(self.numbers)
                yield message

    def send(self, messages):
        self.messages = iter(messages)
        self.more.release()

    def request(self, keys, calls_per_message=CALLS_PER_MESSAGE, **fields):
        """Requests locks, at most LOCKS_PER_SESSION, and waits until the server has answered each request."""
        calls = [
            session_pb.SessionCall(id=number, lock=locks_pb.LockRequest(key=key, ttl=HOUR, **fields))
            for number, key in enumerate(keys, 1)
        ]
        starts = range(0, len(calls), calls_per_message)
        self.send(session_pb.SessionRequest(calls=calls[start : start + calls_per_message]) for start in starts)
        missing = len(calls)
        while missing:
            missing -= len(next(self.responses).events)


def create_keys(address, count, prefix="many/"):
    """Creates locks that stay after their sessions have ended."""
    for first in range(0, count, LOCKS_PER_SESSION):
        keys = [f"{prefix}{number}" for number in range(first, min(count, first + LOCKS_PER_SESSION))]
        session = Session(address)
        session.request(keys, on_disconnect=locks_pb.ON_DISCONNECT_LEASE)
        session.channel.close()


def ready():
    print("ready", flush=True)


def in_threads(count, action):
    """Runs an action in many threads, again and again. Errors are what the attack wants."""

    def repeat():
        while True:
            try:
                action()
            except (grpc.RpcError, OSError, StopIteration):
                pass

    threads = [threading.Thread(target=repeat, daemon=True) for _ in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def heartbeats(address, _http):
    """Renews 10,000 locks with each message of ten bytes."""
    session = Session(address)
    session.request(f"held/{number}" for number in range(LOCKS_PER_SESSION))
    ready()
    session.send(session_pb.SessionRequest(heartbeat=True) for _ in itertools.count())
    for _ in session.responses:
        pass


def reads(address, _http):
    """Requests long responses on sessions, and reads none of them."""
    waiting = Session(address)
    waiting.request(["long"] * 1000, 50, metadata={"text": "x" * 900})
    ready()
    get = locks_pb.GetLockRequest(key="long", waiters_limit=1000)
    listing = locks_pb.ListLocksRequest(page_size=1000, waiters_limit=1000)
    kinds = [session_pb.SessionCall(id=1, get=get), session_pb.SessionCall(id=2, list=listing)]
    sessions = [Session(address) for _ in range(16)]
    for session, call in zip(sessions, itertools.cycle(kinds)):
        session.send(session_pb.SessionRequest(calls=[call] * 100) for _ in itertools.count())
    threading.Event().wait()


def lock_repeatedly(address, **fields):
    """Requests a lock again and again on 16 sessions."""
    request = locks_pb.LockRequest(wait_timeout=Duration(nanos=1_000_000), **fields)
    sessions = [Session(address, f"other {number}") for number in range(16)]
    for session in sessions:
        calls = ([session_pb.SessionCall(id=first + id, lock=request) for id in range(1, 101)] for first in itertools.count(0, 100))
        session.send(session_pb.SessionRequest(calls=some) for some in calls)
    threads = [threading.Thread(target=collections.deque, args=(session.responses, 0)) for session in sessions]
    for thread in threads:
        thread.start()


def shared_key(address, _http):
    """Looks for its own lock among 90,000 holders of one key."""
    shared = {"mode": locks_pb.LOCK_MODE_SHARED, "on_disconnect": locks_pb.ON_DISCONNECT_LEASE}
    for number in range(9):
        session = Session(address, f"owner {number}")
        session.request(["one"] * LOCKS_PER_SESSION, **shared)
        session.channel.close()
    ready()
    lock_repeatedly(address, key="one", same_owner=locks_pb.SAME_OWNER_REFUSE, **shared)


def absent_waiters(address, _http):
    """Acquires a lock for which 90,000 disconnected clients are waiting."""
    holder = Session(address)
    holder.request(["one"])
    for _ in range(9):
        session = Session(address)
        session.request(["one"] * LOCKS_PER_SESSION, on_disconnect=locks_pb.ON_DISCONNECT_GRACE, grace=HOUR)
        session.channel.close()
    holder.channel.close()
    ready()
    lock_repeatedly(address, key="one")


def listings(address, _http):
    """Reads pages of 90,000 keys, with eight clients."""
    create_keys(address, 90_000)
    ready()
    request = locks_pb.ListLocksRequest(page_size=1000)
    in_threads(8, lambda: service.LockServiceStub(connect(address)).ListLocks(request))


def watches(address, _http):
    """Opens and closes thousands of watches."""
    create_keys(address, 10_000)
    ready()

    def open_and_close():
        channel = connect(address)
        stub = service.LockServiceStub(channel)
        for stream in [stub.WatchLocks(locks_pb.WatchLocksRequest(prefix="none/")) for _ in range(200)]:
            next(stream)
        channel.close()

    in_threads(16, open_and_close)


def unread(address, _http):
    """Watches 90,000 keys and reads pages, but never reads the responses."""
    create_keys(address, 90_000)
    ready()
    channels = [connect(address) for _ in range(32)]
    streams = []
    for channel in channels:
        stub = service.LockServiceStub(channel)
        streams += [stub.WatchLocks(locks_pb.WatchLocksRequest()) for _ in range(50)]
        streams += [stub.ListLocks.future(locks_pb.ListLocksRequest(page_size=1000)) for _ in range(10)]
    threading.Event().wait()


def holds(address, _http):
    """Acquires as many locks as possible that need no connection."""
    ready()
    prefixes = itertools.count()
    in_threads(8, lambda: create_keys(address, LOCKS_PER_SESSION, f"holds/{next(prefixes)}/"))


def resets(address, _http):
    """Opens streams and cancels them at once."""
    ready()

    def open_and_cancel():
        stub = service.LockServiceStub(connect(address))
        for _ in range(10_000):
            stub.Lock(locks_pb.LockRequest(key="k", owner="attacker")).cancel()

    in_threads(8, open_and_cancel)


def lost_locks(address, _http):
    """Loses thousands of locks per second, which the server logs."""
    ready()
    prefixes = itertools.count()
    short = Duration(nanos=100_000_000)

    def lose():
        prefix = next(prefixes)
        session = Session(address)
        calls = [
            session_pb.SessionCall(id=number, lock=locks_pb.LockRequest(key=f"{prefix}/{number}", ttl=short))
            for number in range(1, CALLS_PER_MESSAGE + 1)
        ]
        session.send([session_pb.SessionRequest(calls=calls)])
        next(session.responses)
        session.channel.close()

    in_threads(8, lose)


def tcp(address):
    host, port = address.rsplit(":", 1)
    return socket.create_connection((host.strip("[]"), int(port)), timeout=5)


def frame(kind, flags, stream, payload=b""):
    """Encodes an HTTP/2 frame."""
    return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload


def open_stream(stream, method, body):
    """Encodes the frames of a gRPC call that has not ended."""
    headers = {
        b":method": b"POST", b":scheme": b"http", b":path": b"/ticketlock.v1.LockService/" + method, b":authority": b"x",
        b"content-type": b"application/grpc", b"te": b"trailers", b"authorization": f"Bearer {TOKEN}".encode(),
    }
    fields = b"".join(bytes([0, len(name)]) + name + bytes([len(value)]) + value for name, value in headers.items())
    parts = [body[start : start + 16_384] for start in range(0, len(body), 16_384)]
    return frame(1, 4, stream, fields) + b"".join(frame(0, 0, stream, part) for part in parts)


def unread_requests(address, _http):
    """Sends requests that the server keeps in memory, on 400 connections: a part of a message, or calls whose responses are not read."""
    part = b"\0\0\0\xff\xff" + b"x" * 60_000
    hello = session_pb.SessionRequest(number=1, hello=session_pb.Hello(owner="attacker")).SerializeToString()
    call = session_pb.SessionCall(id=1, get=locks_pb.GetLockRequest(key="k" * 500))
    calls = [session_pb.SessionRequest(number=number, calls=[call] * 50).SerializeToString() for number in (2, 3)]
    messages = b"".join(b"\0" + len(message).to_bytes(4, "big") + message for message in (hello, *calls))
    # The client accepts no response.
    begin = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0, b"\0\4\0\0\0\0")
    sessions = b"".join(open_stream(stream, b"Session", messages) for stream in range(1, 41, 2))
    incomplete = b"".join(open_stream(stream, b"GetLock", part) for stream in range(41, 241, 2))
    ready()
    connections = []
    for _ in range(400):
        connection = tcp(address)
        connection.sendall(begin)
        connection.recv(1000)
        try:
            connection.sendall(sessions + incomplete)
        except OSError:
            pass
        connections.append(connection)
    threading.Event().wait()


def open_calls(address, _http):
    """Starts as many calls as HTTP/2 allows on 100 connections, and completes none of them."""
    calls = b"".join(open_stream(stream, b"Lock", b"\0") for stream in range(1, 2 * 4096, 2))
    ready()
    connections = []
    for _ in range(100):
        connection = tcp(address)
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0))
        connection.recv(1000)
        try:
            connection.sendall(calls)
        except OSError:
            pass
        connections.append(connection)
    threading.Event().wait()


def silent(address, http):
    """Opens 1,100 connections to each port, and sends nothing."""
    ready()
    sockets = []
    for target in (address, http):
        for _ in range(1100):
            try:
                sockets.append(tcp(target))
            except OSError:
                pass
    threading.Event().wait()


def slow_handshakes(address, _http):
    """Sends the first bytes of HTTP/2 one by one, on 500 connections."""
    ready()
    sockets = [tcp(address) for _ in range(500)]
    for byte in itertools.cycle(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"):
        for connection in sockets:
            try:
                connection.send(bytes([byte]))
            except OSError:
                pass
        threading.Event().wait(0.2)


def metrics(_address, http):
    """Sends many requests for /metrics at once, with 20 clients."""
    ready()
    request = b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n" * 100

    def request_many():
        with tcp(http) as connection:
            connection.sendall(request)
            while connection.recv(1 << 16):
                pass

    in_threads(20, request_many)


ALL = [
    heartbeats, reads, shared_key, absent_waiters, listings, watches, unread, holds, resets, lost_locks, unread_requests, open_calls,
    silent, slow_handshakes, metrics,
]

if __name__ == "__main__":
    {attack.__name__: attack for attack in ALL}[sys.argv[1]](*sys.argv[2:4])
