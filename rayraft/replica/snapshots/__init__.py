"""When and how a node takes snapshots (`compaction.py`), and sends them to its followers (`exchange.py`)."""
