"""Holds the two states of a rollback, the chosen recovery point and the saved state, and checks that they exist.

A hold is no proof: a delete in another zone may precede it, and an operator may release it. So the states are
checked again before each step that can't be undone.
"""

from collections.abc import Iterable

from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.errors import ServerError
from zonegw.servers.restore.holds import Hold


class States:
    """The images that a rollback must not lose: `chosen`, and those of its saved states. Methods raise ServerError."""

    def __init__(self, cloud: Cloud, hold: Hold, chosen: Iterable[str], saved: Iterable[str]) -> None:
        self._gateway = cloud.gateway
        self.hold = hold
        self._chosen = list(chosen)
        self._saved = list(saved)

    def hold_all(self, *, is_quota_exempt: bool) -> None:
        self.hold.place([*self._chosen, *self._saved], is_quota_exempt=is_quota_exempt)

    def add_saved(self, image_ids: Iterable[str]) -> None:
        """Hold the images of a state that has just been saved."""
        self._saved += image_ids
        self.hold_all(is_quota_exempt=True)

    def check_chosen(self) -> None:
        self._check(self._chosen, "its chosen recovery point")

    def check_saved(self) -> None:
        self._check(self._saved, "its saved state")

    def check_both(self) -> None:
        self.check_chosen()
        self.check_saved()

    def _check(self, image_ids: Iterable[str], state: str) -> None:
        for image_id in image_ids:
            image = self._gateway.find_image(image_id)
            if image is None or image.status != "active":
                raise ServerError(f"image {image_id} of {state} was {image.status if image else 'deleted'} meanwhile")
