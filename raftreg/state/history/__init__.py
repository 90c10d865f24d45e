"""The history of images, compaction of the changefeed, and the archive."""
