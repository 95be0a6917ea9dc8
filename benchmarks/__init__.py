"""The scripts behind published figures. They run from the root of the repository, and are not installed."""
