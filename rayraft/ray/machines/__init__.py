"""The machines of a Ray cluster: what is on their disks, and which of them get nodes. Start with `placement.py`."""
