"""The requests to Cinder that backups and restores have in common. All raise ServerError."""

from collections import Counter
from contextlib import suppress

from zonegw.servers.cloud import CINDER, ROOT_DEVICE, Cloud, Document
from zonegw.servers.errors import Refused
from zonegw.servers.model.backups import is_nova_id
from zonegw.servers.model.description import VOLUMES

Quota = Counter[tuple[str, str]]
"""By service and name."""


def volumes_of(cloud: Cloud, project: str) -> list[Document]:
    return list(cloud.each(CINDER, "volumes/detail", "volumes", all_tenants=1, project_id=project))


def image_of(cloud: Cloud, server: Document) -> str | None:
    """Return the image from which the server, or its boot volume, was created."""
    if server["image"]:
        return str(server["image"]["id"])
    root = server["id"], server.get(ROOT_DEVICE)
    for attached in server.get(VOLUMES, ()):
        shown = (cloud.find(CINDER, f"volumes/{attached['id']}") or {}).get("volume", {})
        if any((row["server_id"], row["device"]) == root for row in shown.get("attachments", ())):
            image: str = shown.get("volume_image_metadata", {}).get("image_id", "")
            return image if is_nova_id(image) else None  # tenants can write it
    return None


def act(cloud: Cloud, volume: str, action: str, token: str | None = None, **arguments: object) -> None:
    """Run an action that can be repeated."""
    cloud.ask(CINDER, "POST", f"volumes/{volume}/action", {action: arguments}, token, repeat=True)


def unset_image_metadata(cloud: Cloud, volume: str, key: str, token: str | None = None) -> None:
    try:
        act(cloud, volume, "os-unset_image_metadata", token, key=key)
    except Refused as error:
        if error.status != 404:
            raise


def free_quota(cloud: Cloud, project: str) -> Quota:
    """Quotas without a limit are not in it."""
    rows = cloud.ask(CINDER, "GET", f"os-quota-sets/{project}", usage="true")["quota_set"]
    limited = {name: row for name, row in rows.items() if name != "id" and row["limit"] >= 0}
    return Counter({(CINDER, name): row["limit"] - row["in_use"] - row["reserved"] for name, row in limited.items()})


def quota_for(collection: str, size_gib: int, volume_type: str) -> Quota:
    """Return what one of the `volumes` or `snapshots` takes."""
    amounts = {collection: 1, "gigabytes": size_gib}
    return Counter({(CINDER, name + end): amounts[name] for name in amounts for end in ("", f"_{volume_type}")})


def fits(needs: Quota, free: Quota) -> bool:
    return all(needs[key] <= free[key] for key in needs.keys() & free.keys())


def last_error(cloud: Cloud, resource: str, token: str | None = None) -> str:
    where = "see the log of cinder-volume"
    with suppress(Refused, IndexError):
        messages = cloud.ask(CINDER, "GET", "messages", None, token, resource_uuid=resource)["messages"]
        return f"{messages[0]['user_message'].rstrip('.')}; {where}"
    return where
