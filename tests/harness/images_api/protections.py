"""Property protections in Glance's format."""

from __future__ import annotations

import json

from zonegw.access.property_protection import OPERATIONS


def rules(**roles: list[str]) -> str:
    """Return property protections as TOML. `roles` lists, by operation, the roles that are allowed on `x_secret`.

    Its other operations, and `x_billing*`, are for administrators. All other properties are unprotected.
    """
    secret = {operation: roles.get(operation, ["admin"]) for operation in OPERATIONS}
    billing, free = ({operation: [role] for operation in OPERATIONS} for role in ("admin", "@"))
    text = ""
    for pattern, row in (("x_secret", secret), ("x_billing.*", billing), (".*", free)):
        text += f'[[property_protections]]\npattern = "{pattern}"\n'
        text += "".join(f"{operation} = {json.dumps(allowed)}\n" for operation, allowed in row.items())
    return text
