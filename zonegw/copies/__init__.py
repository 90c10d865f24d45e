"""Makes, checks and repairs this zone's copies of image data, including replicated and prefetched copies."""
