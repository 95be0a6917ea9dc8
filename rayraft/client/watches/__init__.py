"""Watches, and the long polls that carry their events."""
