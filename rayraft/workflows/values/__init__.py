"""Store, identify and restore a run's code, and the values that its steps take and change."""
