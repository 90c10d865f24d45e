"""Wide-area links that are emulated packet by packet, so that TCP meets slow start, queues and loss.

profiles    the properties of a link, and the named links
namespaces  network namespaces, and what they need
link        a remote site's namespace, and its link to the registry's namespace (the core)
relay       the process that delays and drops the packets of one link
transfer    a plain TCP transfer over a link
zone        partitions a zone on such a link, and watches it catch up
"""
