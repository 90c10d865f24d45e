"""Aborts interrupted multipart uploads, whose parts would otherwise stay in the bucket, invisible but billed."""

from zonegw.stores.connection import Request
from zonegw.stores.s3_connection import S3Connection

# No such upload, or a server without multipart uploads.
NONE_THERE = frozenset({404, 501})


class UnfinishedUploads:
    """Finds and aborts the unfinished multipart uploads in one bucket."""

    def __init__(self, connection: S3Connection) -> None:
        self._s3 = connection

    async def abort(self, key: str, attempts: int | None = None) -> None:
        """Abort all unfinished multipart uploads of `key`. Raises DataUnavailable."""
        also = tuple(NONE_THERE)
        listing = Request("GET", "", params={"prefix": key, "uploads": ""}, also=also)
        for row in (await self._s3.xml(listing, "ListMultipartUploads", attempts)).iterfind("{*}Upload"):
            if row.findtext("{*}Key") == key and (upload := row.findtext("{*}UploadId")):
                await self._s3.read_body(Request("DELETE", key, params={"uploadId": upload}, also=also), attempts)
