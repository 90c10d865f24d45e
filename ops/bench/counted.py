"""Runs a server of any release, and counts the Python calls of its main thread: FILE MODULE ARGUMENT...

One SIGWINCH starts the count, and the next ends it. After each, FILE appears, with the calls by function.
"""

import json
import runpy
import signal
import sys
from collections import Counter
from pathlib import Path
from types import FrameType

_calls: Counter[tuple[str, str]] = Counter()


def _count(frame: FrameType, event: str, _argument: object) -> None:
    if event == "call":
        _calls[frame.f_code.co_filename, frame.f_code.co_qualname] += 1


def _toggle_counting(file: Path) -> None:
    was_counting = sys.getprofile() is not None
    sys.setprofile(None)
    partial = file.with_suffix(".partial")
    partial.write_text(json.dumps([(*function, count) for function, count in _calls.items()]), encoding="utf-8")
    partial.rename(file)
    _calls.clear()
    sys.setprofile(None if was_counting else _count)


if __name__ == "__main__":
    result = Path(sys.argv.pop(1))
    module = sys.argv.pop(1)
    signal.signal(signal.SIGWINCH, lambda *_: _toggle_counting(result))
    runpy.run_module(module, run_name="__main__")
