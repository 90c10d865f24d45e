"""The lookups in the listing indexes by which a zone finds its images without reading those of the whole cloud."""

from collections.abc import Iterable

from raftreg.state.encoding.indexes import ANY_ZONE

Lookup = tuple[str, str]
"""The scope of an index and the value to find there, such as ("owner", PROJECT)."""


def lookups_of_projects(projects: Iterable[str]) -> list[Lookup]:
    """Return the lookups for the images that the projects own, or that are shared with them."""
    return [(scope, project) for project in projects for scope in ("owner", "member")]


def lookups_of_zone(zone: str, projects: Iterable[str]) -> list[Lookup]:
    """Return the lookups for all images of a zone that serves `projects`.

    Beside the projects' images, they find public, community and ownerless images, and those that are at home in the
    zone, or have or get a copy there.
    """
    lookups = [("visibility", "public"), ("visibility", "community"), ("held_by", ANY_ZONE)]
    lookups += [("home_zone", zone), ("held_by", zone)]
    return lookups + lookups_of_projects(projects)
