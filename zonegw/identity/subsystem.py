"""Runs the gateway's background requests to Keystone, and reports problems with authentication in the status."""

import logging

from raftreg.service.problems import Problem
from raftreg.service.workers import Worker, Workers
from zonegw.database.subsystem import Database
from zonegw.identity.authenticator import Authenticator, KeystoneTokens
from zonegw.identity.copy_owners import CopyOwners
from zonegw.identity.unified_limits import UnifiedLimits
from zonegw.subsystem import Subsystem

logger = logging.getLogger(__name__)


class Identities(Subsystem):
    def __init__(self, db: Database, authenticator: Authenticator, tokens: KeystoneTokens | None) -> None:
        config = db.config
        keystone = tokens.keystone if tokens else None
        self._db = db
        self._authenticator = authenticator
        self._keystone = keystone
        service_type = config.auth.keystone.service_type if config.auth.keystone else ""
        self.unified_limits = UnifiedLimits(config.quotas, keystone, service_type, db.store, config.projects)
        self.copy_owners = CopyOwners(db, keystone)

    def workers(self) -> Workers:
        db = self._db
        tasks: Workers = {"keystone": Worker(self._keystone.keep_logged_in)} if self._keystone else {}
        if self.copy_owners.is_on and db.store.is_writable:
            tasks["check of owners"] = Worker(self.copy_owners.run)
        return tasks | db.at_leader(
            {"unified limits": Worker(self.unified_limits.run)} if db.config.quotas.keystone else {}
        )

    def problems(self) -> list[Problem]:
        return [
            Problem("keystone", logger, lambda: self._authenticator.problem),
            Problem("tokens file", logger, lambda: self._authenticator.tokens_file_problem()),
            Problem("unified limits", logger, lambda: self.unified_limits.problem, of_leader=True),
            Problem("owners", logger, lambda: self.copy_owners.problem, of_leader=True),
        ]
