"""Requests one lock, and prints each event of the stream: `locker.py ADDRESS KEY OWNER`."""

import sys

import grpc

import stubs

LOCK_SECONDS = 120.0


def main(address, key, owner):
    with grpc.insecure_channel(address) as channel:
        locks = stubs.service_pb2_grpc.LockServiceStub(channel)
        for message in locks.Lock(stubs.lock_pb2.LockRequest(key=key, owner=owner, on_disconnect="ON_DISCONNECT_RELEASE"), timeout=LOCK_SECONDS):
            kind = message.WhichOneof("event")
            print(kind, message.granted.fencing_token if kind == "granted" else "", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
