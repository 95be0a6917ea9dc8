"""Record a workflow's calls to objects, locks, queues and other runs, so that a replay does not repeat them."""
