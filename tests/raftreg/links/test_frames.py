"""Compression of frames, and when a link counts as silent."""

from unittest.mock import Mock

import msgpack
import pytest

from raftreg.links.frames import HELLO_BYTES_MAX, PING, FrameProtocol
from raftreg.raft.messages import Message, encode_frame
from raftreg.wan import compression, tcp

FRAME_BYTES_MAX = 1 << 20
SILENCE_S = 0.6
LARGE = {"type": "append_entries", "entries": "x" * 50_000}


class Connection:
    """A link whose transport and TCP counters the test controls."""

    def __init__(self) -> None:
        self.received: list[Message] = []
        self.info = tcp.TcpInfo._make(0 for _ in tcp.TcpInfo._fields)
        self.transport = Mock(is_closing=lambda: False, get_write_buffer_size=lambda: 0)
        self.link = FrameProtocol(FRAME_BYTES_MAX, self.on_frame)
        self.link.connection_made(self.transport)

    def on_frame(self, _link: FrameProtocol, message: Message) -> None:
        self.received.append(message)

    def report(self, **counters: int) -> None:
        self.info = self.info._replace(**counters)


@pytest.fixture
async def connection(monkeypatch: pytest.MonkeyPatch) -> Connection:
    connection = Connection()
    monkeypatch.setattr(tcp, "read_info", lambda _: connection.info)
    return connection


@pytest.mark.parametrize(("from_s", "is_compressed"), [(None, False), (0.0, True), (0.1, True), (0.3, False)])
def test_frames_are_compressed_only_if_agreed_and_from_a_round_trip_on(connection, from_s, is_compressed):
    connection.report(round_trip_us=200_000)
    if from_s is not None:
        connection.link.compress(from_s)
    connection.link.send(LARGE, FRAME_BYTES_MAX)
    (frame,) = connection.transport.write.call_args.args
    assert (len(frame) < 1000) is is_compressed
    connection.link.data_received(frame)
    assert connection.received == [LARGE]


@pytest.mark.parametrize(
    ("body", "bytes_max"),
    [
        pytest.param(compression.compress(msgpack.packb({"x": bytes(FRAME_BYTES_MAX)})), FRAME_BYTES_MAX, id="large"),
        pytest.param(compression.compress(msgpack.packb(b"x")), FRAME_BYTES_MAX, id="no map"),
        pytest.param(compression.compress(msgpack.packb(LARGE))[:-1], FRAME_BYTES_MAX, id="truncated"),
        pytest.param(compression.compress(msgpack.packb(PING)), HELLO_BYTES_MAX, id="not from a voter"),
    ],
)
def test_an_invalid_compressed_frame_ends_the_link(connection, body, bytes_max):
    connection.link.accept("a", connection.on_frame, bytes_max)
    connection.link.data_received(encode_frame(body))
    assert connection.link.closed.done()
    assert connection.received == []


@pytest.mark.parametrize(("round_trip_us", "limit_s"), [(0, 5), (1_500_000, 23), (100_000_000, 30)])
def test_the_allowed_silence_follows_the_round_trip_up_to_a_bound(connection, round_trip_us, limit_s):
    connection.report(round_trip_us=round_trip_us)
    link = connection.link
    assert not link.is_silent(link.heard_at + limit_s - 0.1, SILENCE_S)
    assert link.is_silent(link.heard_at + limit_s + 0.1, SILENCE_S)


@pytest.mark.parametrize(("counter", "is_alive"), [("received_segments", True), ("delivered_segments", False)])
def test_unreadable_packets_keep_a_link_but_acknowledgements_for_a_paused_process_do_not(connection, counter, is_alive):
    link = connection.link
    at = link.heard_at
    for packets in range(10):
        at += 1
        connection.report(**{counter: packets})
        link.poll_progress(at)
    assert link.is_silent(at, SILENCE_S) is not is_alive
    assert link.is_receiving_frame(at) is is_alive


def test_a_complete_ping_is_no_frame_in_progress(connection):
    connection.link.data_received(encode_frame(PING))
    assert not connection.link.is_receiving_frame(connection.link.heard_at)


def test_a_full_send_buffer_is_logged_with_the_limit_of_that_connection(connection, caplog):
    connection.transport.get_write_buffer_size = lambda: 101
    connection.link.send(PING, 100)
    connection.transport.write.assert_not_called()
    assert "its send buffer exceeds 100 bytes" in caplog.text
