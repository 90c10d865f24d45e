"""The life of image data: one ledger of their states, one way in, one reader, one collector, one audit."""
