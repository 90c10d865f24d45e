"""Images API v2: tasks, which show import jobs. Clients can create one kind, an older form of `web-download`."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from aiohttp import web

from raftreg.listeners import responses, time_slices
from zonegw.api.context import caller, client_tokens, identity, json_body, json_response, page
from zonegw.api.schema import timestamp
from zonegw.api.v2_patch import parse_create
from zonegw.config.imports import WEB_DOWNLOAD
from zonegw.database.import_job import Job
from zonegw.errors import BadRequest, GatewayError, NotFound
from zonegw.images.images import Images
from zonegw.images.import_jobs import HOUR_US
from zonegw.imports.imports import ImportRequest, Imports

TYPE = "api_image_import"
SORTS: dict[str, Callable[[Job], Any]] = {
    "id": lambda job: job.id,
    "type": lambda job: TYPE,
    "status": lambda job: job.status,
    "created_at": lambda job: job.created_us,
    "updated_at": lambda job: job.updated_us,
    "expires_at": lambda job: job.updated_us,
}
# Fields that a list of tasks leaves out.
DETAILS = ("input", "result", "message")
# The size of a task in a list, rounded up.
_OUTLINE_BYTES = 640


@dataclass(slots=True)
class TasksV2:
    """Handlers of Glance's tasks API, which presents import jobs as tasks."""

    images: Images
    imports: Imports

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/v2/tasks", self.list, allow_head=False),
            web.post("/v2/tasks", self.create),
            web.get("/v2/tasks/{id}", self.show, allow_head=False),
            web.get("/v2/images/{id}/tasks", self.of_image, allow_head=False),
        ]

    async def list(self, request: web.Request) -> web.Response:
        self.images.policy.require("tasks_api_access", identity(request))
        query = request.query
        jobs = [job for job in self.imports.tasks(identity(request)) if _matches(job, query)]
        page_jobs, more = page(_sorted(jobs, query), query, self.images.limits.page_images_default, lambda job: job.id)
        await responses.reserve(_OUTLINE_BYTES * len(page_jobs))
        shown = await time_slices.apply(self._outline, page_jobs)
        body: dict[str, Any] = {"tasks": shown, "first": "/v2/tasks", "schema": "/v2/schemas/tasks"}
        if more:
            body["next"] = str(request.rel_url.update_query(marker=page_jobs[-1].id))
        return json_response(body)

    async def create(self, request: web.Request) -> web.Response:
        """Create an image, start importing its data from a URL, and respond with the new task."""
        self.images.policy.require("tasks_api_access", identity(request))
        uri, described = parse_task(await json_body(request, self.images.limits))
        uuid, attributes, properties, tags = parse_create(described, self.images.limits)
        attributes = self.images.projects.to_catalogue(attributes)
        properties = self.images.certificate_ids.to_catalogue(properties)
        wanted = ImportRequest(WEB_DOWNLOAD, uri)
        checked = self.images.check_create(identity(request), attributes, properties, tags)
        self.imports.check_new(caller(request), checked, wanted)
        image = await self.images.create(caller(request), uuid, attributes, properties, tags)
        try:
            await self.imports.start(caller(request), image["uuid"], wanted, client_tokens(request), within_write=True)
        except GatewayError:
            await self.images.delete(caller(request), image["uuid"])
            raise
        shown = self._task(self.imports.tasks(identity(request), image["uuid"])[0])
        return json_response(shown, status=201, headers={"Location": shown["self"]})

    async def show(self, request: web.Request) -> web.Response:
        self.images.policy.require("tasks_api_access", identity(request))
        wanted = request.match_info["id"].lower()
        for job in self.imports.tasks(identity(request)):
            if job.id == wanted:
                return json_response(self._task(job))
        raise NotFound(f"No task found with ID {request.match_info['id']}")

    async def of_image(self, request: web.Request) -> web.Response:
        image = self.images.show(identity(request), request.match_info["id"])
        jobs = self.imports.tasks(identity(request), image["uuid"])
        return json_response({"tasks": [self._task(job) for job in jobs]})

    def _outline(self, job: Job) -> dict[str, Any]:
        return {name: value for name, value in self._task(job).items() if name not in DETAILS}

    def _task(self, job: Job) -> dict[str, Any]:
        expires_us = job.updated_us + int(self.images.limits.import_results_keep_h * HOUR_US)
        method = {"name": job.method} | ({"uri": job.uri} if job.uri else {})
        owner = self.images.projects.outward(job.project)
        return {
            "id": job.id,
            "type": TYPE,
            "status": job.status,
            "owner": owner,
            "user_id": job.user,
            "image_id": job.uuid,
            "input": {"image_id": job.uuid, "import_req": {"method": method}},
            "result": {"image_id": job.uuid} if job.status == "success" else None,
            "message": job.message if job.done else job.progress or job.message,
            "request_id": job.request_id,
            "created_at": timestamp(job.created_us),
            "updated_at": timestamp(job.updated_us),
            "expires_at": timestamp(expires_us) if job.done else None,
            "self": f"/v2/tasks/{job.id}",
            "schema": "/v2/schemas/task",
        }


def parse_task(body: Any) -> tuple[str, dict[str, Any]]:
    """Parse the body of an import task into the data's URL and the new image's attributes. Raises BadRequest."""
    match body:
        case {"type": "import", "input": {"import_from": str(uri), "image_properties": dict(described), **rest}}:
            defaults: dict[str, Any] = {"container_format": "bare"}
            if disk_format := rest.get("import_from_format"):
                defaults["disk_format"] = disk_format
            return uri, defaults | described
    raise BadRequest('the body must be {"type": "import", "input": {"import_from": URL, "image_properties": {...}}}')


def _matches(job: Job, query: Any) -> bool:
    return bool(query.get("status", job.status) == job.status and query.get("type", TYPE) == TYPE)


def _sorted(jobs: list[Job], query: Any) -> list[Job]:
    """Return the jobs sorted by the query's `sort_key` and `sort_dir`, by default newest first."""
    key = query.get("sort_key", "created_at")
    direction = query.get("sort_dir", "desc")
    if key not in SORTS or direction not in ("asc", "desc"):
        raise BadRequest(f"sort_key must be one of {', '.join(SORTS)}, and sort_dir must be asc or desc")
    return sorted(jobs, key=lambda job: (SORTS[key](job), job.id), reverse=direction == "desc")
