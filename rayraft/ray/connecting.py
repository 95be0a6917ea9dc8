"""The old place of `rayraft.connect`, for stored pickles."""

from rayraft.connecting import connect as connect
