"""The client's requests for cloud-wide definitions: quotas, replication rules and metadata definitions."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Any, Literal, NotRequired, TypedDict, cast

from raftreg.client.requests import Requests, new_key, path_of
from raftreg.state.schema import (
    Image,
    MetadefSet,
    Project,
    Rule,
    RuleSet,
    RulesReport,
)


class ProjectPage(TypedDict):
    """One page of projects. Pass `next` as `after` to get the following page; it is None on the last page."""

    projects: list[Project]
    next: str | None


JsonSchema = dict[str, Any]


class DefinedObject(TypedDict):
    name: str
    description: NotRequired[str]
    required: NotRequired[list[str]]
    properties: NotRequired[dict[str, JsonSchema]]


class DefinedTag(TypedDict):
    name: str


class ResourceTypeAssociation(TypedDict):
    name: str
    prefix: NotRequired[str]
    properties_target: NotRequired[str]


class Definition(TypedDict, total=False):
    """The content of a namespace of metadata definitions, in Glance's format."""

    display_name: str
    description: str
    visibility: Literal["public", "private"]
    protected: bool
    owner: str
    properties: dict[str, JsonSchema]
    objects: list[DefinedObject]
    tags: list[DefinedTag]
    resource_type_associations: list[ResourceTypeAssociation]


class Namespace(TypedDict):
    """A namespace of metadata definitions. `revision` is the revision of its last change."""

    namespace: str
    revision: int
    created_at: int
    updated_at: int
    definition: Definition


class DefinitionRequests(Requests):
    """The methods of `Client` for projects, replication rules and metadata definitions."""

    async def projects(self, *, after: str | None = None, limit: int | None = None) -> ProjectPage:
        """Return a page of projects that own images or have a quota."""
        return cast(ProjectPage, await self.request("GET", "projects", params={"after": after, "limit": limit}))

    async def project(self, project: str) -> Project:
        """Return a project's usage and quota."""
        answer = await self.request("GET", path_of("projects", project))
        found: Project = answer["project"]
        return found

    async def set_quota(
        self, project: str, *, images_max: int | None = None, bytes_max: int | None = None, key: str | None = None
    ) -> Project:
        """Replace a project's quota. A limit of None means unlimited. For operators."""
        body = {"images_max": images_max, "bytes_max": bytes_max}
        answer = await self.request("PUT", path_of("projects", project), body=body, key=key)
        found: Project = answer["project"]
        return found

    async def rules(self) -> RulesReport:
        """Return the replication rules, each with the count and size of the images that it covers."""
        return cast(RulesReport, await self.request("GET", "rules"))

    async def set_rule(self, name: str, rule: Rule | None, *, key: str | None = None) -> RuleSet:
        """Create or replace a replication rule, or delete it if `rule` is None. For operators."""
        method, body = ("DELETE", None) if rule is None else ("PUT", {"rule": rule})
        return cast(RuleSet, await self.request(method, path_of("rules", name), body=body, key=key or new_key()))

    async def check_rule(self, name: str, rule: Rule) -> list[str]:
        """Validate a replication rule without storing it, and return the warnings. For operators.

        Raises the same errors as `set_rule`.
        """
        answer = await self.request("PUT", path_of("rules", name), body={"rule": rule, "dry_run": True}, safe=True)
        warnings: list[str] = answer["warnings"]
        return warnings

    async def missing_copies(self, rule: str) -> AsyncGenerator[Image, None]:
        """Yield the images that lack a copy required by the rule, the longest waiting first. Raises NotFound."""
        async for page in self._pages(path_of("rules", rule, "missing")):
            for image in page["images"]:
                yield image

    async def metadefs(self) -> dict[str, Namespace]:
        """Return all namespaces of metadata definitions by name."""
        return await self._all("metadefs")

    async def metadef(self, namespace: str) -> Namespace:
        """Return a namespace of metadata definitions. Raises NotFound."""
        answer = await self.request("GET", path_of("metadefs", namespace))
        found: Namespace = answer["metadef"]
        return found

    async def set_metadef(
        self,
        namespace: str,
        definition: Definition | None,
        *,
        base_revision: int | None = None,
        key: str | None = None,
    ) -> MetadefSet:
        """Create or replace a namespace of metadata definitions, or delete it if `definition` is None.

        With `base_revision`, raises Conflict unless the namespace was last changed at that revision. 0 means that the
        namespace must not exist yet.
        """
        path = path_of("metadefs", namespace)
        key = key or new_key()
        if definition is None:
            params = {"base_revision": base_revision}
            return cast(MetadefSet, await self.request("DELETE", path, params=params, key=key))
        body = {"definition": definition, "base_revision": base_revision}
        return cast(MetadefSet, await self.request("PUT", path, body=body, key=key))
