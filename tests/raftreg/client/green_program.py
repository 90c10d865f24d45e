"""An application of `SyncClient` for `test_green_threads.py`. It prints each ID that it gets.

Arguments: the library, the step before which it patches the program, the registry's directory and URL, and the URL of
a server with a certificate of another authority.
"""

import asyncio
import atexit
import importlib
import os
import resource
import socket
import sys
import threading

library, patch_step, directory, url, impostor_url = sys.argv[1:]


def patch_before(step):
    if step == patch_step and library == "gevent":
        importlib.import_module("gevent.monkey").patch_all()
    elif step == patch_step and library == "eventlet":
        importlib.import_module("eventlet").monkey_patch()


def new_client(endpoint=url, deadline_s=60):
    return SyncClient.from_config(directory, endpoints=[endpoint], deadline_s=deadline_s, attempt_s=60)


def print_ids():
    sys.stdout.write(f"{first.allocate_ids()[0]} {second.allocate_ids()[0]} {next(prefetched)}\n")
    sys.stdout.flush()


def check_threads():
    threads = [threading.Thread(target=print_ids) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert asyncio._get_running_loop() is None


def check_impostor_is_refused():
    [failure] = misled.each("GET", "status", deadline_s=60).values()
    assert "another authority" in str(failure), failure


def check_a_waiting_call_yields_and_can_be_killed():
    """The server is this green thread, so it gets the request only if the caller yields."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        with new_client(f"http://127.0.0.1:{listener.getsockname()[1]}", deadline_s=1000) as client:
            caller = sys.modules[library].spawn(client.allocate_ids, key="killed")
            with listener.accept()[0] as connection:
                assert connection.recv(4) == b"POST"
                caller.kill()
                while connection.recv(4096):  # until the cancelled call closes its connection
                    pass


def check_more_callers_than_file_descriptors():
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
    ids = set()
    callers = [sys.modules[library].spawn(lambda: ids.add(first.allocate_ids()[0])) for _ in range(500)]
    for caller in callers:
        (caller.get if library == "gevent" else caller.wait)()
    assert len(ids) == len(callers)


def check_fork():
    if child := os.fork():
        assert os.waitpid(child, 0)[1] == 0
    else:
        print_ids()
        sys.exit()


def check_a_call_during_a_fork_returns_only_in_the_parent():
    def allocate():
        calling.set()
        try:
            return first.allocate_ids()
        except RuntimeError as error:
            return error

    calling = threading.Event()
    caller = sys.modules["gevent"].spawn(allocate)
    calling.wait()
    was_running = not caller.ready()
    if not (child := os.fork()):
        os._exit(was_running and "parent process" not in str(caller.get()))
    assert isinstance(caller.get(), tuple)
    assert os.waitpid(child, 0)[1] == 0


@atexit.register  # before the import, so it runs after all handlers of the client
def check_exit():
    if sys.version_info[:2] != (3, 12):
        new_client().status()
    print_ids()


patch_before("import")
from raftreg.client import SyncClient  # noqa: E402

patch_before("creation")
first = new_client()
second = new_client()
misled = new_client(impostor_url)
patch_before("first-call")
prefetched = first.prefetch_ids(2)
patch_before("second-call")

check_impostor_is_refused()
check_threads()
if library != "none":
    check_a_waiting_call_yields_and_can_be_killed()
    check_more_callers_than_file_descriptors()
if library == "gevent":  # eventlet's hub can't wait for one socket in two processes
    check_a_call_during_a_fork_returns_only_in_the_parent()
check_fork()
