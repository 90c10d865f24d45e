"""Errors in words for the person who has to correct the cause."""

from __future__ import annotations

import errno
import socket
from pathlib import Path

import aiohttp
import pytest

from raftreg.service.causes import cause_of, cause_of_unreadable


def of_file(path: Path) -> OSError:
    try:
        path.read_text()
    except OSError as error:
        return error
    raise AssertionError(path)


def test_a_file_is_named_with_what_is_wrong(tmp_path: Path) -> None:
    assert cause_of(of_file(tmp_path / "x")) == f"{tmp_path / 'x'}: No such file or directory"
    assert cause_of(of_file(tmp_path)) == f"{tmp_path}: Is a directory"
    assert "choose another disk" in cause_of(OSError(errno.EROFS, "Read-only file system", "/srv/a"))


def test_only_a_missing_relative_path_points_to_the_current_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert cause_of_unreadable(of_file(Path("fra/zonegw.toml"))).endswith("; check the path and the current directory")
    for error in (of_file(tmp_path / "x"), of_file(Path())):
        assert cause_of_unreadable(error) == cause_of(error)


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (TimeoutError(), "no response in time"),
        (ConnectionRefusedError(errno.ECONNREFUSED, "Connect call failed ('127.0.0.1', 9)"), "Connection refused"),
        (socket.gaierror(-2, "Name or service not known"), "Name or service not known"),
        (aiohttp.ServerDisconnectedError(), "closed without a response"),
        (aiohttp.ClientOSError(None, "Can not write request body for https://a/b"), "closed without a response"),
        (RuntimeError(), "RuntimeError"),
    ],
)
def test_a_connection_s_error_is_put_into_words(error: Exception, words: str) -> None:
    assert words in cause_of(error)
    assert "Errno" not in cause_of(error)
