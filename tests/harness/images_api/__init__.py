"""Requests to a gateway's Images API."""
