"""The encodings of requests, log entries and replies. Start with `requests.py`."""
