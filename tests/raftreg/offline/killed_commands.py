"""Runs `raftreg` commands that are killed at a change of the disk. Needs `kill_at.c` preloaded.

Reads {"arguments", "kill_at"} per line, and answers {"status", "output", "changes"}. Every command is a fork of this
process, which has imported everything: so hundreds of them take seconds.
"""

from __future__ import annotations

import ctypes
import json
import os
import sys
import tempfile
import traceback
from typing import Any

from raftreg.cli import main
from raftreg.config import PeerConfig
from raftreg.service.settings_text import sections_of

SHIM = ctypes.CDLL(None)


def run(arguments: list[str], kill_at: int) -> dict[str, Any]:
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as changes:
        child = os.fork()
        if child == 0:
            for descriptor in (1, 2):
                os.dup2(output.fileno(), descriptor)
            status = _command(arguments, kill_at)
            os.write(changes.fileno(), str(SHIM.changes()).encode())
            os._exit(status)
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        output.seek(0)
        changes.seek(0)
        return {"status": status, "output": output.read(), "changes": int(changes.read() or 0)}


def _command(arguments: list[str], kill_at: int) -> int:
    SHIM.kill_at(ctypes.c_long(kill_at))
    try:
        return main.main(arguments)
    except SystemExit as end:
        return int(end.code or 0)
    except BaseException:
        traceback.print_exc()
        return 99
    finally:
        sys.stdout.flush()
        sys.stderr.flush()


if __name__ == "__main__":
    main.parser()  # imports all commands
    sections_of(PeerConfig)  # takes ten times as long as a command
    for line in sys.stdin:
        print(json.dumps(run(**json.loads(line))), flush=True)
