"""Improves the error for a setting in the wrong TOML table, such as a line appended to the file, by naming the right
table.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from raftreg.service.human_values import listed
from raftreg.service.mistakes import nearest

# Each message begins with its full key, such as `auth.methods` or `stores[local].path`.
_FULL_KEY = re.compile(r"(?:[\w.-]|\[[^\]]*\])+(?=:? )")
_SUGGESTION = re.compile(r"did you mean (\S+)\?")
# From this similarity on, a typing error is as likely as a wrong table.
_TYPO_LIKENESS = 0.8


def with_right_table(problem: str, declared: Sequence[str]) -> str:
    """Return the configuration error `problem` with a hint at the right table, if its key is a setting of another
    table.

    `declared` are the keys of the whole file, from `settings.all_keys`. Any other error is returned unchanged.
    """
    match = _FULL_KEY.match(problem)
    if match is None:
        return problem
    key = re.sub(r"\[[^\]]*\]", "[]", match[0])
    table, _, name = key.rpartition(".")
    homes = [known.rpartition(".")[0] for known in dict.fromkeys(declared) if known.rpartition(".")[2] == name]
    if not homes or table in homes:
        return problem
    places = listed([_describe_place(home) for home in homes], "or")
    unknown = f"{match[0]} is not a known key"
    if problem.startswith(unknown):
        return f"{unknown}; {name} belongs {places}{_typo_hint(problem, name)}"
    if table in declared:  # a table with free names, such as [api.peers], has refused the value
        return f"{problem} (the setting {name} belongs {places})"
    return problem


def _describe_place(table: str) -> str:
    if not table:
        return "before the first table"
    header = table.replace("[]", "")
    return f"in [[{header}]]" if table.endswith("[]") else f"in [{header}]"


def _typo_hint(problem: str, name: str) -> str:
    """Return the spelling suggestion in `problem` as a further sentence if it is very close to `name`, else ''."""
    suggestion = _SUGGESTION.search(problem)
    if suggestion is None:
        return ""
    suggested = suggestion[1].rpartition(".")[2]
    is_close = suggested != name and nearest(name, [suggested], _TYPO_LIKENESS)
    return f". Or {suggestion[0]}" if is_close else ""
