"""Builds the components that use the zone's Barbican, and reports in the status whether signatures are verified."""

from typing import Annotated, TypedDict

from raftreg.service.figures import Figure
from raftreg.service.problems import Problem
from raftreg.service.workers import Workers
from zonegw.blobs.ledger.trash import Trash
from zonegw.database.subsystem import Database
from zonegw.images.images import Images
from zonegw.key_manager.barbican import Barbican
from zonegw.key_manager.encryption_keys import EncryptionKeys
from zonegw.key_manager.signatures import Certificates
from zonegw.subsystem import Subsystem
from zonegw.sync.subsystem import Sync


class KeyManagerStatus(TypedDict):
    """What the gateway does with the zone's key manager."""

    verifies_signatures: Annotated[
        bool,
        Figure(
            "Whether this gateway has a key manager, and so verifies the data of signed images when they are "
            "uploaded or imported."
        ),
    ]


class KeyManager(Subsystem):
    """The subsystem that reads signing certificates and deletes encryption keys in Barbican.

    `barbican` is None in a zone without a key manager.
    """

    def __init__(self, db: Database, sync: Sync, images: Images, trash: Trash, barbican: Barbican | None) -> None:
        self._db = db
        self._barbican = barbican
        self.certificates = Certificates(barbican, images.certificate_ids)
        self.encryption_keys = EncryptionKeys(images, trash, sync, barbican)

    def workers(self) -> Workers:
        if self._barbican is None:
            return {}
        at_leader = self._db.at_leader({"deletion of keys": self.encryption_keys.worker()})
        return {"probe of Barbican": self._barbican.worker(), **at_leader}

    def document(self) -> KeyManagerStatus:
        return {"verifies_signatures": self.certificates.is_enabled}

    def problems(self) -> list[Problem]:
        return [self._barbican.problem] if self._barbican else []
