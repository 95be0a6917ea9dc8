"""How a node serves queries and watches. Start with `read_path.py`."""
