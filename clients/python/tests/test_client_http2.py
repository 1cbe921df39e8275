"""Goal: the HTTP/2 of the Python client agrees with the package h2, also in what our server and the tested proxies never do."""

import sys
import unittest
from urllib.parse import urlsplit

import h2.config
import h2.connection
import h2.events
from h2.settings import SettingCodes
from hyperframe.frame import GoAwayFrame
from support.paths import ROOT

sys.path.insert(0, str(ROOT / "clients/python/src"))

from ticketlock._grpc import Channel  # noqa: E402
from ticketlock._http2 import GoAway, Http2, Reset  # noqa: E402

REQUEST = {":method": "POST", ":scheme": "http", ":path": "/", ":authority": "test"}


class Reader:
    def __init__(self) -> None:
        self.headers: dict[str, str] = {}
        self.data = b""
        self.ends: list[Reset | GoAway | None] = []

    def on_headers(self, headers: dict[str, str]) -> None:
        self.headers |= headers

    def on_data(self, data: bytes) -> None:
        self.data += data

    def on_end(self, problem: Reset | GoAway | None) -> None:
        self.ends.append(problem)


class Http2Test(unittest.TestCase):
    def setUp(self) -> None:
        self.client, self.reader = Http2(), Reader()
        self.server = h2.connection.H2Connection(
            h2.config.H2Configuration(client_side=False, header_encoding="ascii")
        )
        self.server.initiate_connection()
        self.exchange()

    def exchange(self, piece_bytes: int = 1 << 20) -> list[h2.events.Event]:
        """Passes data in both directions until there is no more. h2 raises an error for each violation of the protocol."""
        events = []
        while any(data := (self.client.data_to_send(), self.server.data_to_send())):
            events += self.server.receive_data(data[0])
            for start in range(0, len(data[1]), piece_bytes):
                self.client.receive(data[1][start : start + piece_bytes])
        return events

    def open(self) -> int:
        stream = self.client.open(REQUEST, self.reader)
        self.exchange()
        return stream

    def test_a_request_respects_the_settings_and_windows_of_the_peer(self) -> None:
        settings = {
            SettingCodes.INITIAL_WINDOW_SIZE: 20_000,
            SettingCodes.MAX_CONCURRENT_STREAMS: 1,
            SettingCodes.HEADER_TABLE_SIZE: 0,
        }
        self.server.update_settings(settings)
        self.exchange()
        headers, data = (
            REQUEST | {"authorization": "x" * 40_000},
            bytes(range(256)) * 1000,
        )
        self.client.send(
            stream := self.client.open(headers, self.reader), data, is_last=True
        )
        request, *events = self.exchange()
        self.assertEqual(
            (dict(request.headers), self.client.has_room()), (headers, False)
        )
        received = b""
        while events:
            *_, last = events
            for event in (
                it for it in events if isinstance(it, h2.events.DataReceived)
            ):
                received += event.data
                self.server.acknowledge_received_data(
                    event.flow_controlled_length, stream
                )
            events = self.exchange()
        self.assertEqual((received, type(last)), (data, h2.events.StreamEnded))

    def test_a_response_has_long_headers_and_padding_and_arrives_in_pieces(
        self,
    ) -> None:
        stream = self.open()
        self.server.send_headers(stream, [(":status", "200"), ("long", "x" * 40_000)])
        self.server.send_data(stream, b"data", pad_length=9)
        self.server.send_headers(stream, [("grpc-status", "0")], end_stream=True)
        # The client ends its own side of the stream.
        self.assertEqual(
            [type(it) for it in self.exchange(piece_bytes=7)], [h2.events.StreamReset]
        )
        self.assertEqual(
            self.reader.headers,
            {":status": "200", "long": "x" * 40_000, "grpc-status": "0"},
        )
        self.assertEqual((self.reader.data, self.reader.ends), (b"data", [None]))

    def test_a_response_is_larger_than_the_window(self) -> None:
        self.server.send_headers(stream := self.open(), [(":status", "200")])
        for _ in range(1000):
            self.server.send_data(stream, bytes(10_000))
            self.exchange()
            self.assertEqual(len(self.reader.data), 10_000)
            self.reader.data = b""

    def test_goaway_only_ends_later_streams(self) -> None:
        first, _ = self.open(), self.open()
        frame = GoAwayFrame(last_stream_id=first, error_code=11, additional_data=b"why")
        self.client.receive(frame.serialize())
        goaway = GoAway(first, "ENHANCE_YOUR_CALM", "why")
        self.assertEqual((self.client.has_room(), self.reader.ends), (False, [goaway]))
        self.server.send_headers(first, [(":status", "200")])
        self.server.reset_stream(first, error_code=99)
        self.exchange()
        self.assertEqual(
            (self.reader.headers, self.reader.ends),
            ({":status": "200"}, [goaway, Reset("error code 99")]),
        )

    def test_no_stream_starts_before_the_settings_of_the_peer(self) -> None:
        self.assertFalse(Http2().has_room())
        self.assertTrue(self.client.has_room())

    def start_call(self) -> tuple[Channel, int]:
        channel = Channel(urlsplit("http://test:1"), None)
        channel.http = self.client
        stream = channel.start("GetLock", {})
        self.exchange()
        return channel, stream

    def test_errors_have_the_codes_and_texts_of_the_peer(self) -> None:
        channel, stream = self.start_call()
        self.server.reset_stream(stream, error_code=7)
        channel.start("GetLock", {})
        self.exchange()
        frame = GoAwayFrame(last_stream_id=0, error_code=1, additional_data=b"why")
        self.client.receive(frame.serialize())
        reset, goaway = (str(error) for _, error in channel.responses)
        self.assertIn("REFUSED_STREAM", reset)
        self.assertIn("GOAWAY PROTOCOL_ERROR 'why'", goaway)

    def test_a_huge_message_only_ends_its_stream(self) -> None:
        channel, stream = self.start_call()
        headers = [(":status", "200"), ("content-type", "application/grpc")]
        self.server.send_headers(stream, headers)
        self.server.send_data(stream, b"\0\xff\xff\xff\xff")
        self.assertEqual([type(it) for it in self.exchange()], [h2.events.StreamReset])
        ((_, error),) = channel.responses
        self.assertEqual(error.reason, "RESOURCE_EXHAUSTED")

    def test_pings_are_answered(self) -> None:
        self.client.ping()
        self.server.ping(b"12345678")
        answers = [
            it.ping_data
            for it in self.exchange()
            if isinstance(it, h2.events.PingAckReceived)
        ]
        self.assertEqual((answers, self.client.awaits_ping), ([b"12345678"], False))

    def test_another_protocol_is_named(self) -> None:
        self.assertRaisesRegex(
            ConnectionError,
            "not HTTP/2",
            self.client.receive,
            b"HTTP/1.1 400 Bad Request\r\n",
        )
