"""The build hook that makes the wheel's description from the README.

A package index shows the description without the checkout, so relative links would lead nowhere. If the environment
variable `RAFTREG_SOURCE_URL` says where the checkout's files are published, the links lead there. Otherwise each link
to a file becomes its text and the file's path.

pip runs this file in an environment that has only hatchling, so it imports nothing from the project.
"""

import os
import re
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

_RELATIVE_LINK = re.compile(r"(?P<image>!?)\[(?P<text>[^]]+)]\((?!#|\w+:)(?P<target>[^)]+)\)")


def resolve_links(markdown: str, source_url: str) -> str:
    """Return the Markdown with its links to files leading below `source_url`, or as plain text if that is empty."""

    def resolve(link: re.Match[str]) -> str:
        if source_url:
            return f"{link['image']}[{link['text']}]({source_url.rstrip('/')}/{link['target']})"
        path = link["target"].partition("#")[0]
        return f"{link['text']} (`{path}`)"

    return _RELATIVE_LINK.sub(resolve, markdown)


class DescriptionHook(MetadataHookInterface):
    """Sets the package's description to the README, with links that need no checkout."""

    def update(self, metadata: dict[str, Any]) -> None:
        readme = Path(self.root, "README.md").read_text(encoding="utf-8")
        text = resolve_links(readme, os.environ.get("RAFTREG_SOURCE_URL", ""))
        metadata["readme"] = {"content-type": "text/markdown", "text": text}
