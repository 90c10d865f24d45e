"""The freshness of the catalogue. The feed consumer updates it, and tasks check it before they remove data."""

from dataclasses import dataclass


@dataclass(slots=True)
class FeedState:
    """The in-memory record of how up to date the catalogue is.

    The catalogue has everything that the registry had at the time `complete_to`. `is_current` is True from the
    changefeed's first heartbeat message until the feed is interrupted. `began_at` is when the gateway took its current
    role, such as leader.
    """

    began_at: float = 0.0
    complete_to: float | None = None
    is_current: bool = False

    @property
    def has_caught_up(self) -> bool:
        """Whether the catalogue has received everything that the registry had when the gateway took its current
        role.
        """
        return self.complete_to is not None and self.complete_to >= self.began_at
