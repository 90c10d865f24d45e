"""Threads, locks and sockets of the operating system, even in a program that gevent or eventlet has patched.

An event loop can't run in a green thread, since all other green threads would see it as their own. It needs a native
thread, in which green locks and sockets don't work reliably. A program may patch at any time, so nothing is cached.
"""

import importlib
import sys
from _thread import LockType
from collections.abc import Callable
from typing import Any


class InterpreterExiting(RuntimeError):
    """No thread can be started, because the program is exiting. Python 3.12 refuses that in `atexit` handlers."""


def original(module: str, name: str) -> Any:
    """Return an attribute of a standard module as it was before any monkey patching by gevent or eventlet."""
    gevent = sys.modules.get("gevent.monkey")
    if gevent is not None and gevent.is_module_patched(module):
        return gevent.get_original(module, name)
    eventlet = sys.modules.get("eventlet.patcher")
    if eventlet is not None and eventlet.is_monkey_patched(module.lstrip("_")):
        return getattr(eventlet.original(module), name)
    return getattr(importlib.import_module(module), name)


def new_lock() -> LockType:
    """Return a lock that native threads can share. A green thread must not yield while it holds the lock."""
    lock: LockType = original("_thread", "allocate_lock")()
    return lock


def start_thread(run: Callable[[], None]) -> None:
    """Start a native thread that doesn't delay the program's exit.

    Raises InterpreterExiting, or RuntimeError if the system has no more threads.
    """
    try:
        original("_thread", "start_new_thread")(run, ())
    except RuntimeError as error:
        if "shutdown" in str(error):
            raise InterpreterExiting(str(error)) from None
        raise
