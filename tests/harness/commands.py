"""A fork server that starts `raftreg` and `zonegw` without their imports, which take most of a short run's time.

The server has imported both programs. For each command it forks a process, which takes the arguments, environment,
directory, umask and standard streams of the caller, but not its limits. `forked_command` is for shells and passes no
signals on; `started` gives the process itself. Forks share their hash seed, so the guides, the story and the chaos
runs start new interpreters.
"""

import atexit
import contextlib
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
import struct
import subprocess
import sys
import tempfile
import threading
import traceback
import weakref
from pathlib import Path

from chaos.checkout import ROOT
from chaos.cluster import environment
from chaos.cluster.processes import python_command

PROGRAMS = {"raftreg.cli.main": "raftreg", "zonegw.cli.main": "zonegw"}
CALLER = Path(__file__).with_name("command_caller.py")
ENVIRONMENT = environment.clean(os.environ)
_WATCHED = b"w"
_NUMBER = struct.Struct("i")


def forked_command(module, *arguments):
    """Return a command line as `python_command` does, but one that uses the fork server for our two programs."""
    if module not in PROGRAMS:
        return python_command(module, *arguments)
    return [str(programs() / PROGRAMS[module]), *map(str, arguments)]


def started(command, *, stdout, cwd=ROOT, env=None, **options):
    """Start a process as `subprocess.Popen` does, through the fork server if possible.

    The program must not read its input. Its output and errors go to the file `stdout`.
    """
    env = os.environ if env is None else env
    is_ours = any(command[:3] == python_command(module) for module in PROGRAMS)
    needs_new_interpreter = any(
        name.startswith(("LD_", "PYTHON")) and env[name] != ENVIRONMENT.get(name) for name in env
    )
    if is_ours and not needs_new_interpreter:
        return Forked(command, stdout, cwd, env)
    return subprocess.Popen(command, stdout=stdout, cwd=cwd, env=env, **{"stderr": subprocess.STDOUT} | options)


class Forked:
    """A child of the fork server, with the part of `subprocess.Popen` that tests use.

    The process is killed when this object is garbage-collected.
    """

    def __init__(self, command, log, directory, env):
        self.args = command
        self.returncode = None
        self._parent = socket.socket(socket.AF_UNIX)
        weakref.finalize(self, self._parent.close)
        self._parent.connect(str(programs() / "socket"))
        with open(os.devnull) as nothing:
            socket.send_fds(self._parent, [_WATCHED], [nothing.fileno(), log.fileno(), log.fileno()])
        variables = {os.fsencode(name): os.fsencode(value) for name, value in env.items()}
        self._parent.sendall(marshal.dumps((command[2], command[3:], variables, str(directory), 0o022)))
        (self.pid,) = _NUMBER.unpack(self._parent.recv(_NUMBER.size))

    def wait(self, timeout=None):
        ending = select.poll()
        ending.register(self._parent, select.POLLIN)
        if not ending.poll(None if timeout is None else 1000 * timeout):
            raise subprocess.TimeoutExpired(self.args, timeout)
        (self.returncode,) = _NUMBER.unpack(self._parent.recv(_NUMBER.size, socket.MSG_PEEK))
        return self.returncode

    def poll(self):
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def send_signal(self, number):
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    terminate = functools.partialmethod(send_signal, signal.SIGTERM)
    kill = functools.partialmethod(send_signal, signal.SIGKILL)


@functools.cache
def programs():
    """Return a directory for PATH with both programs.

    The first call starts the server, which ends with this process.
    """
    directory = Path(tempfile.mkdtemp(prefix="raftreg-"))
    address = str(directory / "socket")
    for module, name in PROGRAMS.items():
        caller = shlex.join([sys.executable, "-IS", str(CALLER), address, module])
        (directory / name).write_text(f'#!/bin/sh\nexec {caller} "$@"\n')
        (directory / name).chmod(0o700)
    with socket.create_server(address, family=socket.AF_UNIX) as listener:
        server = subprocess.Popen(
            python_command(__name__, listener.fileno()), cwd=ROOT, env=ENVIRONMENT, stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL, pass_fds=[listener.fileno()],
        )  # fmt: skip
    atexit.register(shutil.rmtree, directory)
    atexit.register(server.communicate)
    return directory


def _serve(listener):
    """Import both programs, and fork for each caller until standard input is closed."""
    gc.disable()
    for name in PROGRAMS.values():
        for module in pkgutil.iter_modules([str(ROOT / name / "cli")], f"{name}.cli."):
            importlib.import_module(module.name)
        importlib.import_module(f"{name}.main")
    gc.freeze()
    gc.enable()
    signal.signal(signal.SIGCHLD, _reap)
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        with listener.accept()[0] as caller:
            if not os.fork():
                listener.close()
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                try:
                    _handle_caller(caller)
                finally:
                    os._exit(0)


def _reap(*_):
    """Collect the children that have exited. With SIG_IGN instead, their CPU time would count for no process."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _handle_caller(caller):
    """Run a caller's command, and send it the exit status. A `Forked` caller first gets the process ID."""
    kind, streams, *_ = socket.recv_fds(caller, 1, 3)
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
        os.close(descriptor)
    command = marshal.load(caller.makefile("rb"))
    if kind != _WATCHED:
        _kill_on_disconnect(caller, os.getpid())
        caller.sendall(bytes([_run(*command)]))
    elif pid := os.fork():
        _kill_on_disconnect(caller, pid)
        caller.sendall(_NUMBER.pack(pid))
        caller.sendall(_NUMBER.pack(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])))
    else:
        caller.close()
        os._exit(_run(*command))


def _run(module, arguments, variables, directory, umask):
    """Run a command in this process, and return its exit status."""
    os.environ.clear()
    os.environb.update(variables)
    os.chdir(directory)
    os.umask(umask)
    sys.argv = [PROGRAMS[module], *arguments]
    # The server's objects remember what kind of file they had.
    sys.stdout = os.fdopen(1, "w", errors=sys.stdout.errors, closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, errors=sys.stderr.errors, closefd=False)
    try:
        if os.environ.get("LD_PRELOAD") != ENVIRONMENT.get("LD_PRELOAD"):
            sys.exit("A fork cannot preload a library: start this command with `python_command`.")
        status = sys.modules[module].main()
    except SystemExit as end:
        status = end.code
    except BaseException:
        status = traceback.format_exc()
    if isinstance(status, str):
        print(status, file=sys.stderr)
        status = 1
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    return status or 0


def _kill_on_disconnect(caller, pid):
    def kill():
        caller.recv(1)
        os.kill(pid, signal.SIGKILL)

    threading.Thread(target=kill, daemon=True).start()


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
