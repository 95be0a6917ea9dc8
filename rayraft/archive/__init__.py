"""The continuous archive: a group's log and snapshots in object storage. Nothing here depends on Ray."""
