"""Encode `DiskDict` keys as bytes that sort as the keys do. Equal keys have equal bytes.

This format is stored on disk. Keys of different types sort as None, numbers, bytes, strings, tuples.
"""

import math
import struct
from numbers import Integral
from typing import Any

MAX_KEY_BYTES = 64 << 10
MAX_INTEGER_BITS = 1000  # below the range of a float
MAX_TUPLE_DEPTH = 16
_END, _NONE, _NUMBER, _BYTES, _STRING, _TUPLE = b"\x00", b"\x01", b"\x02", b"\x03", b"\x04", b"\x05"
_ESCAPED_END = b"\x00\xff"
_DOUBLE, _BITS = struct.Struct(">d"), struct.Struct(">Q")
_SIGN_BIT, _ALL_BITS = 1 << 63, (1 << 64) - 1
_ZERO_LENGTH = 0x80
_ALLOWED = "a str, bytes, int, float, None or a tuple of those"


def encode_key(key: Any) -> bytes:
    """Raise TypeError for an unsupported type, and ValueError for NaN or a key beyond the limits."""
    data = _STRING + key.encode("utf-8", "surrogatepass") if type(key) is str else _encode(key, 0)
    if (size := len(data) - 1) > MAX_KEY_BYTES:
        raise ValueError(
            f"a key of {size:,} bytes exceeds the limit of {MAX_KEY_BYTES:,} for a key on disk: use a hash of it"
        )
    return data


def _encode(key: Any, depth: int) -> bytes:
    if isinstance(key, (str, bytes)):
        tag, data = (_STRING, str.encode(key, "utf-8", "surrogatepass")) if isinstance(key, str) else (_BYTES, key)
        return tag + data.replace(_END, _ESCAPED_END) + _END if depth else tag + data
    if isinstance(key, tuple):
        if depth >= MAX_TUPLE_DEPTH:
            raise ValueError(f"a DiskDict key can nest at most {MAX_TUPLE_DEPTH} tuples: flatten it")
        return b"".join((_TUPLE, *(_encode(item, depth + 1) for item in key), _END))
    if isinstance(key, (float, Integral)):
        return _encode_number(key if isinstance(key, float) else int(key))
    if key is None:
        return _NONE
    raise TypeError(f"a DiskDict key must be {_ALLOWED}, not {type(key).__name__}: convert it, for example with str()")


def _encode_number(number: float) -> bytes:
    """Encode the nearest float, then the integer remainder, so that integers and floats share one exact order."""
    if isinstance(number, int) and number.bit_length() > MAX_INTEGER_BITS:
        raise ValueError(
            f"an integer key can have at most {MAX_INTEGER_BITS} bits, not {number.bit_length()}: use bytes"
        )
    nearest = float(number) + 0.0  # -0.0 becomes 0.0
    if math.isnan(nearest):
        raise ValueError("NaN cannot be a DiskDict key, because it has no order: use None")
    (bits,) = _BITS.unpack(_DOUBLE.pack(nearest))
    remainder = number - int(nearest) if isinstance(number, int) else 0
    length = (abs(remainder).bit_length() + 7) // 8
    return b"%s%s%c%s" % (
        _NUMBER,
        _BITS.pack(bits ^ (_ALL_BITS if bits & _SIGN_BIT else _SIGN_BIT)),
        _ZERO_LENGTH + (length if remainder > 0 else -length),
        (remainder % (1 << 8 * length)).to_bytes(length, "big"),
    )


def decode_key(data: bytes) -> Any:
    """Return a key equal to the encoded one. A whole number is an int, and a subclass becomes its base type."""
    tag = data[:1]
    if tag == _STRING:
        return data[1:].decode("utf-8", "surrogatepass")
    return data[1:] if tag == _BYTES else _decode(data, 0)[0]


def _decode(data: bytes, position: int) -> tuple[Any, int]:
    tag, position = data[position : position + 1], position + 1
    if tag == _NONE:
        return None, position
    if tag == _NUMBER:
        (bits,) = _BITS.unpack_from(data, position)
        (nearest,) = _DOUBLE.unpack(_BITS.pack(bits ^ (_SIGN_BIT if bits & _SIGN_BIT else _ALL_BITS)))
        length, start = data[position + _BITS.size] - _ZERO_LENGTH, position + _BITS.size + 1
        remainder = int.from_bytes(data[start : start + abs(length)], "big") - ((1 << -8 * length) if length < 0 else 0)
        is_whole = length or (nearest.is_integer() and abs(nearest) < 2.0**MAX_INTEGER_BITS)
        return int(nearest) + remainder if is_whole else nearest, start + abs(length)
    if tag == _TUPLE:
        items = []
        while data[position : position + 1] != _END:
            item, position = _decode(data, position)
            items.append(item)
        return tuple(items), position + 1
    end = data.index(_END, position)
    while data.startswith(_ESCAPED_END, end):
        end = data.index(_END, end + 2)
    text = data[position:end].replace(_ESCAPED_END, _END)
    return text.decode("utf-8", "surrogatepass") if tag == _STRING else text, end + 1
