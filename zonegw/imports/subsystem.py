"""Builds the components for image imports: the use cases, the leader's step handlers, and the job runner."""

from raftreg.service.workers import Workers
from zonegw.blobs.subsystem import Blobs
from zonegw.copies.copier import Copier
from zonegw.data.subsystem import DataUseCases
from zonegw.database.subsystem import Database
from zonegw.images.images import Images
from zonegw.imports.imports import Imports
from zonegw.imports.job_steps import JobSteps
from zonegw.imports.runner import Runner
from zonegw.imports.web_download import WebDownload
from zonegw.imports.workspace import ImportEnvironment
from zonegw.subsystem import Subsystem


class Importing(Subsystem):
    def __init__(self, db: Database, blobs: Blobs, images: Images, data: DataUseCases, copier: Copier) -> None:
        config = db.config
        rules = db.config.imports
        limits = db.config.limits
        jobs = images.activity.jobs
        self._db = db
        web = WebDownload(rules.web, limits)
        environment = ImportEnvironment(rules, config.inspection, limits, config.data_dir, blobs.cache.evict_for_space)
        self.imports = Imports(images, data.image_data, blobs.ingest, data.stores, web, rules)
        self.runner = Runner(
            db.store,
            images,
            jobs,
            blobs.ingest,
            blobs.reader,
            data.image_data,
            web,
            limits,
            copier,
            environment,
            data.stores,
        )
        blobs.steps.add(self.imports, JobSteps(images, blobs.ledger, data.stores, rules))

    def workers(self) -> Workers:
        return {"imports": self.runner.worker(), **self._db.at_leader({"staged data": self.imports.worker()})}
