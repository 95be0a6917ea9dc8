"""Small helpers that know nothing of Raft or Ray, for use by every other package."""
