"""Clouds with a running Nova."""
