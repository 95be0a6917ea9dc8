"""Links: authenticated direct TCP connections between processes. This package does not depend on Ray."""
