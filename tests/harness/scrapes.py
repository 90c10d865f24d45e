"""Parses a Prometheus scrape."""


def samples(text: str) -> dict[str, float]:
    """Return the values of a scrape, keyed by metric name and labels exactly as they appear in `text`."""
    lines = (line.rpartition(" ") for line in text.splitlines() if not line.startswith("#"))
    return {name: float(value) for name, _, value in lines}
