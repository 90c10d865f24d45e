"""Runs commands of the OpenStack clients, each in a fork of this process, which has already imported them: the import
takes longer than a hundred requests. The Python of the clients' environment executes it.

Standard input has one JSON object per line: {"program", "arguments", "environment", "stdin": path or null}. Standard
output has one line for each: {"status", "stdout", "stderr"}.
"""

import contextlib
import importlib
import json
import os
import sys
import tempfile
import traceback
from collections.abc import Sequence
from typing import IO, Any, NoReturn

# The modules whose `main` the console commands call.
PROGRAMS = {"glance": "glanceclient.shell", "openstack": "openstackclient.shell"}
# The programs import these modules only when a command needs them.
USED_LATER = (
    "glanceclient.v1.shell",
    "glanceclient.v2.shell",
    "openstack.connection",
    "openstackclient.image.v2.image",
)
# This command fills the caches of `openstack`, and sends no request.
WARMING_UP = ("help", "image", "list")


def main() -> None:
    requests, responses = os.fdopen(os.dup(0)), os.fdopen(os.dup(1), "w")
    for module in (*PROGRAMS.values(), *USED_LATER):
        importlib.import_module(module)
    with open(os.devnull, "w") as nowhere, contextlib.redirect_stdout(nowhere):
        importlib.import_module(PROGRAMS["openstack"]).main(list(WARMING_UP))
    _, terminal = os.openpty()
    for line in requests:
        request = json.loads(line)
        with contextlib.ExitStack() as stack:
            input_fd = stack.enter_context(open(request["stdin"])).fileno() if request["stdin"] else terminal
            outputs = [stack.enter_context(tempfile.TemporaryFile()) for _ in range(2)]
            response = run(request, input_fd, outputs)
        print(json.dumps(response), file=responses, flush=True)


def run(request: dict[str, Any], input_fd: int, outputs: Sequence[IO[bytes]]) -> dict[str, Any]:
    """Run a command in its own process, with a terminal or a file as input and files for its output."""
    pid = os.fork()
    if pid == 0:
        for number, descriptor in enumerate((input_fd, *(output.fileno() for output in outputs))):
            os.dup2(descriptor, number)
        os.environ.update(request["environment"])
        run_and_exit(request["program"], request["arguments"])
    _, wait_status = os.waitpid(pid, 0)
    for output in outputs:
        output.seek(0)
    stdout, stderr = (output.read().decode("utf-8", "backslashreplace") for output in outputs)
    return {"status": os.waitstatus_to_exitcode(wait_status), "stdout": stdout, "stderr": stderr}


def run_and_exit(program: str, arguments: list[str]) -> NoReturn:
    """Call the program's `main` as its console script does, and exit with its status."""
    sys.argv = [program, *arguments]
    status = 1
    try:
        status = int(importlib.import_module(PROGRAMS[program]).main() or 0)
    except SystemExit as end:
        status = end.code if isinstance(end.code, int) else int(end.code is not None)
        if isinstance(end.code, str):
            print(end.code, file=sys.stderr)
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)


if __name__ == "__main__":
    main()
