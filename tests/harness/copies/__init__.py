"""Copies of image data in other zones."""
