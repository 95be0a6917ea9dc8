"""The state machine behind `rayraft.Lock`, `rayraft.Queue` and others. Its source is stored with users' data."""
