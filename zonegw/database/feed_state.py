"""How far the catalogue has followed the registry. The feed consumer writes it; all that remove data read it."""

from dataclasses import dataclass


@dataclass(slots=True)
class FeedState:
    """The catalogue has everything that the registry had at the time `complete_to`. It `is_current` while the
    changefeed runs and has no backlog."""

    began_at: float = 0.0
    complete_to: float | None = None
    is_current: bool = False

    @property
    def has_caught_up(self) -> bool:
        """Whether the catalogue has had everything that the registry had when this role began."""
        return self.complete_to is not None and self.complete_to >= self.began_at
