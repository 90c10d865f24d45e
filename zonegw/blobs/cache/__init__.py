"""The data cache: image data of other zones on this gateway's disk."""
