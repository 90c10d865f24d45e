"""`web-download` yields all bytes of its source, or fails."""

import asyncio
import gzip
import random

import pytest

from raftreg.listeners.event_loop import Loop
from tests.harness.closing_server import FRAMINGS, closing_server, framed
from tests.harness.private_ca import certified
from tests.harness.web_source import RULES
from zonegw.config.limits import Limits
from zonegw.errors import DataUnavailable
from zonegw.imports.web_download import WebDownload

pytestmark = pytest.mark.slow

DATA = random.Random(1).randbytes(1_500_000)


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return certified(tmp_path_factory.mktemp("tls"))


@pytest.fixture(params=["https", "http"])
def tls(request, authority, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(authority[1]))
    return authority[0] if request.param == "https" else None


def downloaded(url, loop=Loop):
    async def slowly():
        return b"".join([await asyncio.sleep(0.003, piece) async for piece in WebDownload(RULES, Limits()).read(url)])

    with asyncio.Runner(loop_factory=loop) as runner:
        return runner.run(slowly())


@pytest.mark.parametrize("loop", [Loop, asyncio.new_event_loop])
@pytest.mark.parametrize("framing", FRAMINGS)
def test_all_data_of_a_server_that_closes_at_once_arrive(tls, framing, loop):
    with closing_server(lambda _: framed(DATA, framing), tls) as url:
        assert downloaded(url, loop) == DATA


@pytest.mark.parametrize("framing", ["length", "chunks"])
def test_an_answer_that_shows_its_end_needs_no_end_of_tls(tls, framing):
    with closing_server(lambda _: framed(DATA, framing), tls, "cut") as url:
        assert downloaded(url) == DATA


@pytest.mark.parametrize("at", [1000, 1_400_000])
@pytest.mark.parametrize("end", ["cut", "reset"])
@pytest.mark.parametrize("framing", FRAMINGS)
def test_a_connection_that_is_cut_fails(tls, framing, end, at):
    whole = framed(DATA, framing)
    # Only here the connection shows nothing, and the second request has to.
    answers = iter([whole[:at], whole if (tls, framing, end) == (None, "none", "cut") else whole[:at]])
    with closing_server(lambda _: next(answers), tls, end) as url, pytest.raises(DataUnavailable):
        downloaded(url)


@pytest.mark.parametrize("status", [416, 206, 503])
def test_a_server_with_ranges_is_asked_whether_more_follows(status):
    def answer(request):
        return b"HTTP/1.1 %d X\r\n\r\n" % status if b"bytes=4-" in request else framed(b"data", "none")

    with closing_server(answer, None) as url:
        if status == 416:
            assert downloaded(url) == b"data"
        else:
            with pytest.raises(DataUnavailable, match="may be incomplete"):
                downloaded(url)


@pytest.mark.parametrize("framing", FRAMINGS)
def test_an_answer_without_data_fails(tls, framing):
    with closing_server(lambda _: framed(b"", framing), tls) as url, pytest.raises(DataUnavailable, match="any data"):
        downloaded(url)


def test_a_file_that_the_server_has_compressed_is_not_taken_for_the_image():
    packed = gzip.compress(b"data")
    answer = framed(packed, "length").replace(b"\r\n", b"\r\nContent-Encoding: gzip\r\n", 1)
    with closing_server(lambda _: answer, None) as url:
        assert downloaded(f"{url}.gz") == packed
        with pytest.raises(DataUnavailable, match="compressed with gzip"):
            downloaded(url)
