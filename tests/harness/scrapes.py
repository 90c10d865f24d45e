"""Parses a Prometheus scrape."""


def samples(text: str) -> dict[str, float]:
    """Return the values of a scrape, keyed by metric name and labels exactly as they appear in `text`."""
    lines = (line.rpartition(" ") for line in text.splitlines() if not line.startswith("#"))
    return {name: float(value) for name, _, value in lines}


BREAKDOWNS = {
    "raftreg_http_requests_total": "raftreg_http_api_responses_total",
    "raftreg_http_request_duration_seconds": "raftreg_http_api_duration_seconds",
    "zonegw_requests_total": "zonegw_api_responses_total",
    "zonegw_request_duration_seconds": "zonegw_api_duration_seconds",
    "zonegw_images_v1_requests_total": "zonegw_api_responses_total",
    "zonegw_fetch_failures_total": "zonegw_fetches_total",
    "zonegw_interzone_received_bytes_total": "zonegw_interzone_bytes_total",
    "zonegw_interzone_sent_bytes_total": "zonegw_interzone_bytes_total",
    "zonegw_interzone_copied_bytes_total": "zonegw_interzone_bytes_total",
}
"""The counters and histograms whose series appear with their first event, each with the metric that has its total."""
