"""`python -m ops.dev.configuration_page` writes docs/configuration.md from the types of both configurations."""

from __future__ import annotations

from dataclasses import replace

from chaos.checkout import ROOT
from raftreg.config import PeerConfig
from raftreg.settings import literal
from raftreg.settings_text import Entry, Section, sections_of
from zonegw.config.gateway import Config
from zonegw.config.quotas import ProjectQuotas
from zonegw.config.stores import TYPES

PAGE = ROOT / "docs" / "configuration.md"
_INTRODUCTION = """\
<!-- Generated from the configuration types by `python -m ops.dev.configuration_page`. Don't edit. -->
# Configuration

All keys of [raftreg.toml](#raftregtoml) and [zonegw.toml](#zonegwtoml). `raftreg init`, `raftreg join` and
`zonegw init` write these files with the same comments. A path is relative to the directory of the file. The name of a
key ends with its unit: `_s` is seconds, `_h` hours. A *required* key of an optional table is needed only with it.

A process reads its file when it starts. Before you restart it, `raftreg config check DIR` or `zonegw config check`
lists all mistakes: in keys, in the files and certificates that they name, and in addresses.
"""


def page() -> str:
    """The text of the page."""
    peer = sections_of(PeerConfig)
    # `raftreg.config.load` supplies this default.
    entries = [
        replace(one, required=False, default='"."') if one.name == "data_dir" else one for one in peer[0].entries
    ]
    peer[0] = replace(peer[0], entries=entries)
    gateway = sections_of(Config) + sections_of(ProjectQuotas, "quotas.projects.PROJECT", "Quotas of one project.")
    for name, kind in TYPES.items():
        (store,) = sections_of(kind, "[stores]", f"With `type = {literal(name)}`. {kind.__doc__}")
        gateway.append(store)
    parts = [_INTRODUCTION]
    for file, sections in (("raftreg.toml", peer), ("zonegw.toml", gateway)):
        parts += [f"## {file}\n", *map(_table, sorted(sections, key=_place))]
    return "\n".join(parts)


def _place(section: Section) -> bool:
    """The long tables come last."""
    return section.key.endswith(("limits", "timing"))


def _table(section: Section) -> str:
    lines = [f"### `[{section.key}]`", ""] if section.key else []
    lines += [section.meaning, ""] if section.meaning else []
    if section.entries:
        lines += ["| key | type | default | meaning |", "|---|---|---|---|", *map(_row, section.entries), ""]
    return "\n".join(lines)


def _row(entry: Entry) -> str:
    default = "*required*" if entry.required else f"`{entry.default}`" if entry.default else "none"
    kind = entry.type.replace(", relative to the directory of this file", "")
    kind = kind.replace(", relative to the directory of this one", "")
    cells = (cell.replace("|", "\\|") for cell in (f"`{entry.name}`", kind, default, entry.meaning))
    return f"| {' | '.join(cells)} |"


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
