"""Property protections in Glance's format."""

from __future__ import annotations

import json

from zonegw.access.property_protection import OPERATIONS


def rules(**roles: list[str]) -> str:
    """Protections: `roles` may do something with x_secret, all may do all with the properties that are not hidden."""
    secret = {operation: roles.get(operation, ["admin"]) for operation in OPERATIONS}
    billing, free = ({operation: [role] for operation in OPERATIONS} for role in ("admin", "@"))
    text = ""
    for pattern, row in (("x_secret", secret), ("x_billing.*", billing), (".*", free)):
        text += f'[[property_protections]]\npattern = "{pattern}"\n'
        text += "".join(f"{operation} = {json.dumps(allowed)}\n" for operation, allowed in row.items())
    return text
