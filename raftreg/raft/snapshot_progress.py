"""Tells the operator why a peer is not up to date while it receives a snapshot."""

from raftreg.raft.clock import now

# A shorter transfer needs no attention.
_QUIET_S = 10.0


class Progress:
    """How far a peer has come in receiving a snapshot, and how often it had to start again."""

    def __init__(self) -> None:
        self.received_bytes = 0
        self._began_at = now()
        self._restarts = 0

    def restart(self) -> None:
        """Note that another snapshot replaces the incomplete one."""
        self.received_bytes = 0
        self._restarts += 1

    def describe(self) -> str | None:
        """Return a message for the status, or None while the transfer is young."""
        elapsed_s = now() - self._began_at
        if elapsed_s < _QUIET_S:
            return None
        message = (
            f"this peer is not up to date: it has been receiving a snapshot for {elapsed_s:,.0f} s, "
            f"and has {self.received_bytes / 1e6:,.1f} MB of it"
        )
        if not self._restarts:
            return f"{message}. Wait, and don't restart this peer or a voter meanwhile"
        return (
            f"{message}. Restarts of the transfer: {self._restarts}; "
            "the leader's log names the cause, such as the end of the voter that made the snapshot"
        )
