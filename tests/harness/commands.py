"""Short commands of `raftreg` and `zonegw` without the time of their imports, which is most of what they cost.

A server has imported both programs. For each command it forks a process, which takes the arguments, environment,
directory, umask and standard streams of `command_caller.py`. Signals, limits and preloaded libraries are not passed on:
start servers, and commands that need those, with `python_command`.
"""

import atexit
import functools
import gc
import importlib
import marshal
import os
import pkgutil
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import traceback
from pathlib import Path

from chaos.checkout import ROOT
from chaos.cluster import environment
from chaos.cluster.processes import python_command

PROGRAMS = {"raftreg.cli.main": "raftreg", "zonegw.cli.main": "zonegw"}
CALLER = Path(__file__).with_name("command_caller.py")
_ENVIRONMENT = environment.clean(os.environ)


def forked_command(module, *arguments):
    """As `python_command`."""
    if module not in PROGRAMS:
        return python_command(module, *arguments)
    return [str(programs() / PROGRAMS[module]), *map(str, arguments)]


@functools.cache
def programs():
    """A directory for PATH with both programs. The first call starts the server, which ends with this process."""
    directory = Path(tempfile.mkdtemp(prefix="raftreg-"))
    address = str(directory / "socket")
    for module, name in PROGRAMS.items():
        caller = shlex.join([sys.executable, "-IS", str(CALLER), address, module])
        (directory / name).write_text(f'#!/bin/sh\nexec {caller} "$@"\n')
        (directory / name).chmod(0o700)
    with socket.create_server(address, family=socket.AF_UNIX) as listener:
        server = subprocess.Popen(
            python_command(__name__, listener.fileno()), cwd=ROOT, env=_ENVIRONMENT, stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL, pass_fds=[listener.fileno()],
        )  # fmt: skip
    atexit.register(shutil.rmtree, directory)
    atexit.register(server.communicate)
    return directory


def _serve(listener):
    gc.disable()
    for name in PROGRAMS.values():
        for module in pkgutil.iter_modules([str(ROOT / name / "cli")], f"{name}.cli."):
            importlib.import_module(module.name)
    importlib.import_module("zonegw.main")
    gc.freeze()
    gc.enable()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        with listener.accept()[0] as caller:
            if not os.fork():
                listener.close()
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                try:
                    caller.sendall(bytes([_run(caller)]))
                finally:
                    os._exit(0)


def _run(caller):
    """Run the caller's command in this process, and return its exit status."""
    for number, descriptor in enumerate(socket.recv_fds(caller, 1, 3)[1]):
        os.dup2(descriptor, number)
        os.close(descriptor)
    module, arguments, variables, directory, umask = marshal.load(caller.makefile("rb"))
    threading.Thread(target=_end_with, args=[caller], daemon=True).start()
    os.environ.clear()
    os.environb.update(variables)
    os.chdir(directory)
    os.umask(umask)
    sys.argv = [PROGRAMS[module], *arguments]
    # The server's objects remember what kind of file they had.
    sys.stdout = os.fdopen(1, "w", errors=sys.stdout.errors, closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, errors=sys.stderr.errors, closefd=False)
    try:
        status = sys.modules[module].main()
    except SystemExit as end:
        status = end.code
    except BaseException:
        status = traceback.format_exc()
    if isinstance(status, str):
        print(status, file=sys.stderr)
        status = 1
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    return status or 0


def _end_with(caller):
    caller.recv(1)
    os._exit(1)


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
