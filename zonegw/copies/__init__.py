"""Copies of images in this zone's stores: by rule, by prefetch, by `copy-image`, for repair and for conversion."""
