"""State on disk: `DiskDict`, and the rows behind all the DiskDicts of one replica."""
