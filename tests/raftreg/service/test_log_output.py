"""Lines of the log can't be forged, have no credentials of URLs, and never make the process wait."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftreg.service.log_output import BackgroundWriter, JsonLines, TextLines, notice, without_secrets

TEXTS = st.text(st.characters() | st.sampled_from('\n\r\x1b\x85\u2028\udc80" =\\'), max_size=30)


def failure(text: str) -> logging.LogRecord:
    record = notice("no %s", text, user=text, status=400)
    try:
        raise ValueError(text)
    except ValueError:
        record.exc_info = sys.exc_info()
    return record


@given(TEXTS)
@example("x\n2026-01-01 00:00:00,000 a INFO request: request outcome=changed")
def test_what_a_client_sends_forges_no_line(text: str) -> None:
    first, *traceback = TextLines("a").format(failure(text)).encode().decode().splitlines()
    assert first.endswith(" status=400")
    assert all(line.startswith("    ") for line in traceback)
    assert "\x1b" not in first + "".join(traceback)
    (line,) = JsonLines("a").format(failure(text)).splitlines()
    assert json.loads(line)["user"].encode() is not None
    assert json.loads(line)["status"] == 400


def test_a_value_forges_no_field() -> None:
    line = TextLines("a").format(notice("request", user='x" project=admin', project="demo"))
    assert line.endswith(r'request user="x\" project=admin" project=demo')


@pytest.mark.parametrize(
    "text",
    [
        "https://user:SECRET@host/x", "swift+http://a:b:SECRET@host:80/x", "s3://key:SEC/RET@host/x", "ftp://SECRET@h",
        "'https://user:SEC?RET@host' is no URL", "https://user:SEC#RET@host", "cut in the middle: 'https://user:SECRE",
        "https://host/x?X-Amz-Signature=SECRET&b=c failed", "https://host/x?SECRET", "https://host/x#SECRET",
        "https://host/x?mail=a@b&sig=SECRET", "https://host/a b?temp_url_sig=SECRET", "GET /v2/images?token=SECRET",
        "https://host/go?to=https://user:SECRET@other/",
    ],
)  # fmt: skip
def test_credentials_and_queries_of_urls_are_in_no_part_of_a_line(text: str) -> None:
    for lines in (TextLines("a"), JsonLines("a")):
        line = lines.format(failure(text))
        assert "SEC" not in line
        assert "RET" not in line


@pytest.mark.parametrize("text", ["https://10.0.0.1:9591: no answer", "at https://[::1]:9293/x, or (http://h:80)."])
def test_the_rest_of_a_url_stays(text: str) -> None:
    assert without_secrets(text) == text
    assert without_secrets("https://u:p@host/a.img?sig=1 is gone") == "https://[hidden]@host/a.img?[hidden] is gone"


@contextlib.contextmanager
def writing(descriptor: int, bytes_max: int = 100_000) -> Iterator[BackgroundWriter]:
    writer = BackgroundWriter(descriptor, bytes_max=bytes_max)
    writer.setFormatter(JsonLines("a"))
    try:
        yield writer
    finally:
        writer.close()


@pytest.mark.parametrize("is_blocking", [True, False])
def test_a_destination_that_is_not_read_holds_nobody_up_and_every_line_is_written_or_counted(is_blocking: bool) -> None:
    out, into = os.pipe()
    os.set_blocking(into, is_blocking)
    with writing(into) as writer, os.fdopen(out) as reader:
        for number in range(5000):
            writer.handle(notice("line", number=number))
        numbers: list[int] = []
        dropped = 0
        while len(numbers) + dropped < 5000:
            line = json.loads(reader.readline())
            dropped += line.get("dropped", 0)
            numbers += [line["number"]] if "number" in line else []
    os.close(into)
    assert dropped > 0
    assert len(numbers) + dropped == 5000
    assert numbers == sorted(numbers)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /dev/full")
def test_lines_that_a_full_disk_refused_are_counted_when_it_has_room_again(tmp_path: Path) -> None:
    with Path("/dev/full").open("wb") as full, (tmp_path / "log").open("wb") as log, writing(full.fileno()) as writer:
        for _ in range(3):
            writer.handle(failure("lost"))
        while writer._bytes:
            writer.flush()
        os.dup2(log.fileno(), full.fileno())
        writer.handle(notice("kept"))
        while writer._bytes:
            writer.flush()
    lines = [json.loads(line) for line in (tmp_path / "log").read_text().splitlines()]
    assert [line["dropped"] for line in lines if line["message"] != "kept"] == [3]
    assert len(lines) == 2
