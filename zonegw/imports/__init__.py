"""Implements Glance's image import: from staged data, from a URL, or as a copy into further data stores."""
