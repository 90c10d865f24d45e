"""Finds out whether a bucket keeps deleted objects as old versions. A store never deletes versions: they may be the
operator's protection against a wrong delete."""

from xml.etree.ElementTree import Element

from zonegw.errors import DataUnavailable
from zonegw.stores.connection import Request
from zonegw.stores.s3_connection import S3Connection

# The bucket lacks the setting, the server doesn't know it, or the gateway may not read it.
_UNKNOWN = (400, 403, 404, 405, 501)


async def why_kept(s3: S3Connection, bucket: str) -> str | None:
    """Return why versioning or object lock keeps the bucket's deleted data, with the remedy; None if neither is
    detected. Versioning doesn't count if a lifecycle rule expires all old versions.

    Raises DataUnavailable.
    """

    async def get_setting(name: str, root: str) -> Element:
        return await s3.xml(Request("GET", "", params={name: ""}, also=_UNKNOWN), root, attempts=2)

    async def get_optional(name: str, root: str) -> Element:
        try:
            return await get_setting(name, root)
        except DataUnavailable:  # a failure here must not hide that versioning is on
            return Element(root)

    state = (await get_setting("versioning", "Versioning")).findtext("{*}Status")
    if not (state or s3.has_seen_marker):  # the health check's delete reveals versioning without extra permissions
        return None
    reasons = []
    if not any(map(_expires_all, (await get_optional("lifecycle", "Lifecycle")).iterfind("{*}Rule"))):
        kept = "is suspended, but data from before that stay" if state == "Suspended" else "keeps all data"
        reasons.append(
            f"versioning of bucket {bucket} {kept} after their deletion: add a lifecycle rule for the whole bucket "
            "with NoncurrentVersionExpiration, and allow s3:GetLifecycleConfiguration so that the gateway sees it"
        )
    if (await get_optional("object-lock", "ObjectLock")).find("{*}Rule/{*}DefaultRetention") is not None:
        reasons.append(
            f"object lock of bucket {bucket} keeps deleted data until their retention ends: "
            "remove its default retention, unless that is wanted"
        )
    return "; ".join(reasons) or None


def _expires_all(rule: Element) -> bool:
    """Return whether a lifecycle rule expires every noncurrent version in the bucket.

    A rule that keeps the newest versions doesn't count, because a deleted object has only one.
    """
    limits = ("{*}Prefix", "{*}Filter//*", "{*}NoncurrentVersionExpiration/{*}NewerNoncurrentVersions")
    return (
        rule.findtext("{*}Status") == "Enabled"
        and rule.find("{*}NoncurrentVersionExpiration") is not None
        and not any((limit.text or "").strip() for path in limits for limit in rule.iterfind(path))
    )
