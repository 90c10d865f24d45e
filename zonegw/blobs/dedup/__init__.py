"""Deduplication: stores image data as chunks in packs, in any store of named objects (docs/design/deduplication.md).

Terms in this package:
- container: a pack or a manifest; both have the same file format.
- slot: the position of a chunk in a pack. It is *live* while a manifest refers to it, and otherwise *dead*.
- generation: a version of a pack. A rewrite creates a later one, in which the chunks keep their slots.
- parent: a stored image whose chunks a new image may reuse.
- family: the manifests of one server's backups (of one disk, if they name it), or of one image's copies.
- sweep, full pass: incremental garbage collection; garbage collection that lists the whole store.
"""
