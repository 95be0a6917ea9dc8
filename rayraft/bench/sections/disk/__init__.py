"""The `disk` section: state on disk, compared with etcd.

Start with `section.py`. It runs the same steps on a group (`group.py`) and on etcd (`etcd.py`), for one `table.py`.
"""
