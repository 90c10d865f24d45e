"""The Images API application and its routes. Every request passes `admission` first."""

from aiohttp import web
from aiohttp.typedefs import Handler

from raftreg.listeners.responses import ResponseSender
from zonegw.api import v1
from zonegw.api.admission import ImagesAdmission, Status, prepare_request
from zonegw.api.cached_pages import CachedPages
from zonegw.api.console import Console
from zonegw.api.context import Links
from zonegw.api.data_transfer import Downloads
from zonegw.api.discovery import Discovery
from zonegw.api.metadefs import MetadefsV2
from zonegw.api.monitoring import Monitoring
from zonegw.api.refusals import error_response
from zonegw.api.schema import schemas_for
from zonegw.api.v1 import ImagesV1
from zonegw.api.v2 import ImagesV2
from zonegw.api.v2_cache import CacheV2
from zonegw.api.v2_import import ImportV2
from zonegw.api.v2_sharing import SharingV2
from zonegw.api.v2_tasks import TasksV2
from zonegw.config.gateway import Config
from zonegw.config.limits import Limits
from zonegw.data.image_data import ImageData
from zonegw.data.store_names import StoreNames
from zonegw.identity.authenticator import Authenticator
from zonegw.images.images import Images
from zonegw.images.members import Members
from zonegw.images.metadefs import Metadefs
from zonegw.imports.imports import Imports
from zonegw.key_manager.encryption_keys import EncryptionKeys
from zonegw.metrics import GatewayMetrics


def images_routes(
    config: Config,
    metrics: GatewayMetrics,
    downloads: Downloads,
    *,
    images: Images,
    data: ImageData,
    metadefs: Metadefs,
    imports: Imports,
    stores: StoreNames,
    cache: CacheV2,
    encryption_keys: EncryptionKeys,
) -> list[web.RouteDef]:
    """Build the routes of the Images API whose handlers use the zone's database."""
    limits = config.limits
    links = Links(config.public_url, config.trusted_proxies)
    importing = ImportV2(images, data, imports, stores, limits)
    members = Members(images, shared_only=False)
    pages = CachedPages(images)
    v2 = ImagesV2(
        images, data, limits, links, downloads, importing.headers, config.show_locations, pages, stores, encryption_keys
    )
    images_v1 = ImagesV1(images, data, members, limits, stores, downloads, metrics, pages, encryption_keys)
    return [
        *v2.routes(),
        *importing.routes(),
        *cache.routes(),
        *TasksV2(images, imports).routes(),
        *SharingV2(images, Members(images, shared_only=True)).routes(),
        *(images_v1.routes() if config.v1 else ()),
        *MetadefsV2(metadefs, limits, config.projects).routes(),
    ]


def build_images_app(
    config: Config,
    status: Status,
    metrics: GatewayMetrics,
    routes: list[web.RouteDef],
    *,
    authenticator: Authenticator,
    answers: ResponseSender,
) -> web.Application:
    """Build a gateway's Images API application from `routes` (see `images_routes`), and add the routes for the console,
    discovery and monitoring.
    """
    links = Links(config.public_url, config.trusted_proxies)
    admission = ImagesAdmission(config, status, metrics, authenticator, answers)
    app = admission.application(body_max_bytes=config.limits.json_body_max_bytes)
    app.add_routes(routes)
    app.add_routes(Console(config, status).routes())
    schemas = schemas_for(config.disk_formats, config.container_formats)
    app.add_routes(Discovery(links, v1.VERSIONS if config.v1 else (), schemas=schemas).routes())
    monitoring = Monitoring(status, metrics)
    app.add_routes([*monitoring.routes(), *monitoring.healthcheck_routes()])
    return app


def build_forwarded_images_app(routes: list[web.RouteDef], limits: Limits) -> web.Application:
    """Build the application that serves Images API requests which another gateway of the group has authenticated and
    forwarded.
    """

    @web.middleware
    async def answer(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            prepare_request(request, limits)
            return await handler(request)
        except ConnectionResetError:
            raise
        except Exception as error:
            return error_response(request, error)

    app = web.Application(middlewares=[answer])
    app.add_routes(routes)
    return app
