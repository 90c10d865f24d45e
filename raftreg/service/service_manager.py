"""Reports the state of this process to systemd, as in sd_notify(3). Without systemd, nothing is sent."""

import logging
import os
import socket

logger = logging.getLogger(__name__)


def ready(status: str) -> None:
    """Notify systemd that the process is listening. It may have no quorum yet: the peers of a cluster start one after
    the other.
    """
    _send(f"READY=1\nSTATUS={status}")


def stopping() -> None:
    """Report that the process has begun to stop."""
    _send("STOPPING=1\nSTATUS=transferring leadership and finishing requests")


def _send(message: str) -> None:
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications:
            notifications.setblocking(False)
            notifications.sendto(message.encode(), f"\0{address[1:]}" if address.startswith("@") else address)
    except OSError as error:
        logger.warning("systemd was not notified at %s (NOTIFY_SOCKET): %s", address, error)
