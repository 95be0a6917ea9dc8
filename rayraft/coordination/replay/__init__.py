"""The workflow engine: executes a function against its recorded history, and records what is new."""
