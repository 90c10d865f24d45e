"""A disk whose system calls block."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest

from zonegw.stores.filesystem import FilesystemStore

CALLS = ("stat", "fstat", "statvfs", "open", "close", "pread", "writev", "fsync", "rename", "unlink")


@contextmanager
def hanging(store: FilesystemStore, *calls: str) -> Iterator[list[str]]:
    """Make these functions of `os` block for the store's files, and shorten the store's timeouts.

    Yields a list that receives the name of each blocked call. Fails if such a call is made on the event loop.
    """
    released = threading.Event()
    blocked = list[str]()
    in_loop = list[str]()

    def is_below(argument: object) -> bool:
        path = os.path.realpath(f"/proc/self/fd/{argument}") if isinstance(argument, int) else str(argument)
        return path.startswith(str(store.directory))

    def blocking(name: str, real: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            if is_below(arguments[0]):
                if threading.current_thread() is threading.main_thread():
                    in_loop.append(name)
                else:
                    blocked.append(name)
                    released.wait()
            return real(*arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store.disk, "limits", replace(store.disk.limits, file_call_max_s=1, file_sync_max_s=1))
        for name in calls:
            patch.setattr(os, name, blocking(name, getattr(os, name)))
        try:
            yield blocked
        finally:
            released.set()
    assert not in_loop
