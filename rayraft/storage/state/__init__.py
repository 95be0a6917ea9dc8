"""The RocksDB database that holds the rows of a node's DiskDicts. Start with `state_db.py`."""
