"""The workflow engine: replays a function against its recorded history and records new outcomes."""
