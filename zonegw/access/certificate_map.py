"""Translation of signing certificates' IDs, for a zone that has its own Barbican.

Each Barbican gives the same certificate another ID. The Images API translates what clients send and get, so that Nova
and Cinder find an image's certificate in their own zone.
"""

from collections.abc import Iterable
from typing import Any

from zonegw.access.id_map import IdMap
from zonegw.records import CERTIFICATE_PROPERTY, Image

_IN_UPDATE = f"properties.{CERTIFICATE_PROPERTY}"
# The list filters of the Images API v2 and v1.
_FILTERS = (CERTIFICATE_PROPERTY, f"property-{CERTIFICATE_PROPERTY}")


class CertificateMap(IdMap):
    """Translates the property that names an image's signing certificate."""

    def to_local(self, image: Image) -> Image:
        """Translate an image's certificate ID to this zone's ID. Return the same object if nothing changes."""
        if not self._outward:
            return image
        if local := self._outward.get(image["properties"].get(CERTIFICATE_PROPERTY)):
            return {**image, "properties": image["properties"] | {CERTIFICATE_PROPERTY: local}}
        return image

    def to_catalogue(self, properties: dict[str, Any]) -> dict[str, Any]:
        """Translate the certificate ID in a new image's unvalidated properties to the catalogue's ID."""
        sent = properties.get(CERTIFICATE_PROPERTY)
        if not isinstance(sent, str):
            return properties
        return properties | {CERTIFICATE_PROPERTY: self.inward(sent)}

    def update_to_catalogue(self, values: dict[str, Any], image: Image) -> dict[str, Any]:
        """Translate the certificate ID in an unvalidated update of `image` to the catalogue's ID.

        A client that writes back what it has read leaves the stored ID as it is, even if the map is wrong."""
        sent = values.get(_IN_UPDATE)
        if not isinstance(sent, str):
            return values
        stored = image["properties"].get(CERTIFICATE_PROPERTY)
        return values | {_IN_UPDATE: stored if sent == self.outward(stored) else self.inward(sent)}

    def query(self, pairs: Iterable[tuple[str, str]]) -> list[tuple[str, str]]:
        """Translate the certificate ID in a client's list filters to the catalogue's ID."""
        return [(name, self.inward(value) if name in _FILTERS else value) for name, value in pairs]
