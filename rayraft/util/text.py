"""Decode the text files that users write, and make their text safe to print."""

import io

from rayraft.errors import BadConfiguration


def decode_text(data: bytes, name: str) -> str:
    """Return UTF-8 text without its byte-order mark, and with newlines as line endings.

    Raise BadConfiguration, whose message calls the input ``name``. It quotes no content, which may be secret.
    """
    try:
        text = io.TextIOWrapper(io.BytesIO(data), "utf-8-sig").read()
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise _not_text(name, line) from None
    if "\0" in text:  # valid UTF-8, but a sign of UTF-16 or of binary data
        line = text.count("\n", 0, text.index("\0")) + 1
        raise _not_text(name, line)
    return text


def printable(text: str) -> str:
    """Escape the characters that a terminal would act on or hide, such as control and bidirectional characters."""
    return text if text.isprintable() else "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


def printable_lines(text: str) -> str:
    """Like `printable`, but keep the line breaks."""
    return "\n".join(map(printable, text.split("\n")))


def _not_text(name: str, line: int) -> BadConfiguration:
    return BadConfiguration(
        f"{name} is not UTF-8 text (line {line}). Save it as UTF-8. In PowerShell, use `Out-File -Encoding utf8`"
    )


def counted(count: int, noun: str) -> str:
    """Return a count with its noun, such as "1 node" or "4 client processes"."""
    plural = f"{noun}es" if noun.endswith("s") else f"{noun}s"
    return f"{count:,} {noun if count == 1 else plural}"
