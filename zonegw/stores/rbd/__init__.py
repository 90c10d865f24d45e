"""Data store in a Ceph pool, from which Nova and Cinder can clone.

store        the data store
trash        deleted images, until their last clone is gone
clones       the clones of a snapshot
connection   threads and deadlines for calls to Ceph, and the translation of their errors
image, pool  blocking calls for one RBD image, and for a pool
library      the functions of librbd and librados
"""

from zonegw.stores.rbd.store import RbdStore

__all__ = ["RbdStore"]
