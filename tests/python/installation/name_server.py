"""A DNS server on 127.0.0.1 that gives this address to each name. Run it in a network of its own."""

import socket
import struct

HEADER_BYTES = 12
TYPE_A = b"\0\1"
RESPONSE_FLAGS = 0x8180
# A pointer to the name in the question, the type A, the class IN, a TTL of 60 s, and an address of 4 bytes.
ANSWER = struct.pack("!HHHIH", 0xC00C, 1, 1, 60, 4) + socket.inet_aton("127.0.0.1")

with socket.socket(type=socket.SOCK_DGRAM) as server:
    server.bind(("127.0.0.1", 53))
    print("listening", flush=True)
    while True:
        query, client = server.recvfrom(512)
        name_end = query.index(0, HEADER_BYTES) + 1
        question = query[HEADER_BYTES : name_end + 4]
        answers = [ANSWER] if query[name_end:].startswith(TYPE_A) else []
        header = query[:2] + struct.pack("!5H", RESPONSE_FLAGS, 1, len(answers), 0, 0)
        server.sendto(header + question + b"".join(answers), client)
