"""Counts the images and servers that a change of a replication rule affects.

The command reads images in pages, and applies the state machine's own `covers` to them. So the counts match the
registry's, and no peer is blocked. If the rules have tags, it reads only the images with these tags.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import closing
from typing import TypedDict

from raftreg.cli.progress import bar
from raftreg.cli.rule_mistakes import MistakeFinder
from raftreg.client.arguments import ImageQuery
from raftreg.client.client import Client
from raftreg.model import recovery_points
from raftreg.service.human_values import counted
from raftreg.state.copies.replication import covers
from raftreg.state.schema import Image, Rule

_GROUPS = ("covers", "covered_before", "leaves", "leaves_without_rule")
_PAGE_ROWS = 500


class Count(TypedDict):
    """A number of images, and the number of distinct servers that have backups or snapshots among them."""

    images: int
    servers: int


def in_words(count: Count) -> str:
    return f"{counted(count['images'], 'image')} and {counted(count['servers'], 'server')}"


async def check_cover(
    client: Client, old: Rule | None, new: Rule, others: list[Rule]
) -> tuple[dict[str, Count], list[str]]:
    """Return the result of `count_cover`, and warnings about likely mistakes in the rule `new`."""
    finder = MistakeFinder(new)
    counts = await count_cover(client, old, new, others, finder.see)
    if _tags_of(old, new) and not finder.is_satisfied:  # its suggestions need the images without the tags too
        finder = MistakeFinder(new)
        counts = await count_cover(client, old, new, others, finder.see, reads_all=True)
    return counts, finder.warnings()


async def count_cover(
    client: Client,
    old: Rule | None,
    new: Rule | None,
    others: list[Rule],
    see: Callable[[Image, bool], None] | None,
    *,
    reads_all: bool = False,
) -> dict[str, Count]:
    """Count the images and servers that are affected when the rule `old` is replaced by `new`.

    The result's keys are `covers` (covered by the new rule), `covered_before` (by the old rule), `leaves` (only by the
    old rule), and `leaves_without_rule` (only by the old rule, and by none of the `others`). `see` is called with each
    active or deactivated image that is read, and whether the new rule covers it.
    """
    images: Counter[str] = Counter()

    def servers_in(page: Iterable[Image]) -> Iterator[tuple[int, str]]:
        for image in page:
            if image["status"] not in ("active", "deactivated"):
                continue
            origin = recovery_points.origin(image)
            server = recovery_points.server_of({"replication": {}, **image})  # as if a rule covered the image
            is_covered = new is not None and covers(new, image, origin)
            was_covered = old is not None and covers(old, image, origin)
            leaves = was_covered and not is_covered
            has_no_rule = leaves and not any(covers(rule, image, origin) for rule in others)
            for place, belongs in enumerate((is_covered, was_covered, leaves, has_no_rule)):
                images[_GROUPS[place]] += belongs
                if belongs and server:
                    yield place, repr(server)
            if see is not None:
                see(image, is_covered)

    # A database without a name moves to a temporary file when it outgrows its cache: there may be millions of servers.
    with closing(sqlite3.connect("")) as seen, bar("reading the images") as progress:
        seen.execute("CREATE TABLE servers (place, server, PRIMARY KEY (place, server)) WITHOUT ROWID")
        done = 0
        tags = [] if reads_all else _tags_of(old, new)
        async for page, total in _tagged_images(client, tags) if tags else _all_images(client):
            seen.executemany("INSERT OR IGNORE INTO servers VALUES (?, ?)", servers_in(page))
            done += len(page)
            progress(done, total or done)
        servers = dict(seen.execute("SELECT place, count(*) FROM servers GROUP BY place"))
    return {name: {"images": images[name], "servers": servers.get(place, 0)} for place, name in enumerate(_GROUPS)}


def _tags_of(*rules: Rule | None) -> list[str]:
    """Return tags of which each image that the rules cover has at least one; none if a rule selects without a tag."""
    given = [rule for rule in rules if rule is not None]
    if not all(rule.get("tags") for rule in given):
        return []
    return sorted({rule["tags"][0] for rule in given})


async def _all_images(client: Client) -> AsyncIterator[tuple[list[Image], int | None]]:
    """Yield all images in pages, each with the number of all images."""
    async for chunk in client.bootstrap():
        yield chunk["images"], chunk.get("total")


async def _tagged_images(client: Client, tags: list[str]) -> AsyncIterator[tuple[list[Image], int | None]]:
    """Yield each image that has any of the `tags` once, in pages like `_all_images`. Their number is unknown."""
    for position, tag in enumerate(tags):
        earlier = set(tags[:position])
        query: ImageQuery = {"tag": [tag], "sort": "created_at:asc", "limit": _PAGE_ROWS}
        while True:
            page = await client.list_images(**query)
            yield [image for image in page["images"] if earlier.isdisjoint(image["tags"])], None
            if page["next"] is None:
                break
            query["marker"] = page["next"]
