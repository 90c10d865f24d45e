"""Terminates a process that can't continue safely, because its disk has failed or it can't apply a command."""

import logging
import os
import sys
import threading
from typing import NoReturn

logger = logging.getLogger(__name__)

EXIT_FATAL = 70  # EX_SOFTWARE: a supervisor restarts the process, and it resumes from its disk
_LOG_FLUSH_MAX_S = 2.0


def end_process(reason: str, status: int = EXIT_FATAL) -> NoReturn:
    """Log `reason` and exit immediately, without clean-up, so that nothing more is sent or stored.

    That is the only safe reaction to a failed write, fsync or apply. The process exits even if the log is on a full
    disk, or is a pipe without a reader.
    """
    try:
        threading.Timer(_LOG_FLUSH_MAX_S, os._exit, (status,)).start()
        if sys.exception() is not None:  # first, so that the log ends with the reason and its advice
            logger.critical("a fatal error occurred", exc_info=sys.exception())
        logger.critical("stopping at once: %s", reason)
        logging.shutdown()
    finally:
        os._exit(status)
