"""The end of a process that can't go on: its disk has failed, or it can't apply a command."""

import logging
import os
import sys
import threading
from typing import NoReturn

logger = logging.getLogger(__name__)

EXIT_FATAL = 70  # EX_SOFTWARE: a supervisor restarts the process, and it resumes from its disk
_LAST_WORDS_S = 2.0


def end_process(reason: str, status: int = EXIT_FATAL) -> NoReturn:
    """The only safe reaction to a failed write, fsync or apply: nothing more is sent or stored.

    The log may be on the disk that is full, or a pipe that nobody reads. Neither keeps the process alive.
    """
    try:
        threading.Timer(_LAST_WORDS_S, os._exit, (status,)).start()
        if sys.exception() is not None:  # first, so that the log ends with the reason and its advice
            logger.critical("a fatal error occurred", exc_info=sys.exception())
        logger.critical("stopping at once: %s", reason)
        logging.shutdown()
    finally:
        os._exit(status)
