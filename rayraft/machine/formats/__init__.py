"""What only older logs, snapshots and pickles need. Each module reads one earlier format."""
