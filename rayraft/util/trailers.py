"""Bytes that follow a pickle. Unpicklers ignore them, so a reader that knows no trailer still loads the value."""

import struct

_END = struct.Struct(">I6s")  # the length of the trailer's content, and a tag that no pickle ends with


def make_trailer(content: bytes, tag: bytes) -> bytes:
    return content + _END.pack(len(content), tag)


def split_trailer(data: bytes, tag: bytes) -> tuple[bytes, bytes]:
    """Return the pickle and the content of its trailer, which is empty if it has none with this tag."""
    if not data.endswith(tag):
        return data, b""
    end = len(data) - _END.size
    length, _ = _END.unpack(data[end:])
    return data[: end - length], data[end - length : end]
