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

CALLS = ("stat", "fstat", "statvfs", "open", "close", "pread", "sendfile", "writev", "fsync", "rename", "unlink")


@contextmanager
def hanging(store: FilesystemStore, *calls: str) -> Iterator[list[str]]:
    """These functions of `os` block for files of the store, which waits only briefly meanwhile. Yields the calls
    that block."""
    back, stuck, in_loop = threading.Event(), list[str](), list[str]()

    def is_below(argument: object) -> bool:
        path = os.path.realpath(f"/proc/self/fd/{argument}") if isinstance(argument, int) else str(argument)
        return path.startswith(str(store.directory))

    def blocking(name: str, real: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            if is_below(arguments[name == "sendfile"]):
                if threading.current_thread() is threading.main_thread():
                    in_loop.append(name)
                else:
                    stuck.append(name)
                    back.wait()
            return real(*arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store.disk, "limits", replace(store.disk.limits, file_call_max_s=1, file_sync_max_s=1))
        for name in calls:
            patch.setattr(os, name, blocking(name, getattr(os, name)))
        try:
            yield stuck
        finally:
            back.set()
    assert not in_loop
