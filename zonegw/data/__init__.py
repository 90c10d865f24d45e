"""Use cases on image data: upload with its inspection, download, adoption, undelete."""
