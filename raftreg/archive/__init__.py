"""Files with the tombstones and histories of deleted images. `raftreg.peer.archiver` writes them."""
