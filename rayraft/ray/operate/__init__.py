"""Operations on a group: membership changes, rolling restarts, upgrades, backups and repairs."""
