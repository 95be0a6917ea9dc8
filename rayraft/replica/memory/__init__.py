"""Read the whole state while the node serves, within the machine's memory. Start with `state_reader.py`."""
