"""The `disk` section: the same steps on a group (`group.py`) and on etcd (`etcd.py`), in one `table.py`."""
