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
            "Whether `[key_manager]` is set. Without it, the gateway refuses the data of signed images unless "
            "Keystone lists one Barbican."
        ),
    ]


class KeyManager(Subsystem):
    """The subsystem that reads signing certificates and deletes encryption keys in Barbican.

    `barbican` is None in a zone without Keystone. Without [key_manager], it is used only to read certificates.
    """

    def __init__(self, db: Database, sync: Sync, images: Images, trash: Trash, barbican: Barbican | None) -> None:
        self._db = db
        is_configured = db.config.key_manager is not None
        self._barbican = barbican if is_configured else None
        self.certificates = Certificates(barbican, images.certificate_ids, is_configured=is_configured)
        self.encryption_keys = EncryptionKeys(images, trash, sync, self._barbican)

    def workers(self) -> Workers:
        if self._barbican is None:
            return {}
        at_leader = self._db.at_leader({"deletion of keys": self.encryption_keys.worker()})
        return {"probe of Barbican": self._barbican.worker(), **at_leader}

    def document(self) -> KeyManagerStatus:
        return {"verifies_signatures": self.certificates.is_configured}

    def problems(self) -> list[Problem]:
        return [self._barbican.problem] if self._barbican else []
