"""Paths, headers and texts that the client for other zones shares with their listener (`zonegw.api.interzone`)."""

DATA_PATH = "/zonegw/v1/data"
CHUNKS_PATH = "/zonegw/v1/chunks"
KEPT_PATH = "/zonegw/v1/kept"
ORDERS_PATH = "/zonegw/v1/orders"
RANGES_PATH = "/zonegw/v1/ranges"
READY_PATH = "/zonegw/v1/ready"
# UUID of the image that uploaded data belong to.
IMAGE_HEADER = "X-Zonegw-Image"
# Name of the store to upload to; without it, the zone's default one.
STORE_HEADER = "X-Zonegw-Store"
# A name that all attempts of one resumable upload share, and the offset in the image at which an attempt's body begins.
TRANSFER_HEADER = "X-Zonegw-Transfer"
OFFSET_HEADER = "X-Zonegw-Offset"
# The body of a 503 after which a reader waits and retries. Delaying the response would look like a broken link.
BUSY = "too many streams (limits.interzone_streams_max)"
