"""Makes a real leader busy: it accepts writes and keeps its leadership, but they stay in its queue."""

import contextlib


@contextlib.contextmanager
def stalled_log(peer):
    """Keep the leader from appending proposals to its log during the block."""
    may_date = peer.proposer._may_date
    peer.proposer._may_date = lambda: False
    try:
        yield
    finally:
        peer.proposer._may_date = may_date
        peer.proposer._wake()
