"""Parse EDN as Clojure prints it, and keep track of line numbers.

Jepsen's files go beyond the EDN specification: exceptions and Java objects appear as ``#error {...}`` and
``#object[Name 0x1f "text"]``, and records carry arbitrary tags. EDN libraries reject these and report no line numbers.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from decimal import Decimal
from fractions import Fraction
from typing import Any, Final

MAX_DEPTH: Final = 100  # of nested collections; keeps the parser within Python's recursion limit

_TOKEN: Final = re.compile(
    r"""(?P<space>[\s,]+|;[^\n]*)
    | (?P<string>\#?"[^"\\]*(?:\\.[^"\\]*)*")
    | (?P<open>\#?\{|[\[(])
    | (?P<close>[\])}])
    | (?P<discard>\#_)
    | (?P<atom>(?:\\.|[^\s,;"\[\](){}])[^\s,;"\[\](){}]*)
    | (?P<unterminated>")""",
    re.VERBOSE | re.DOTALL,
)
_CLOSERS: Final = {"[": "]", "(": ")", "{": "}", "#{": "}"}
_CONSTANTS: Final = {"nil": None, "true": True, "false": False, "null": None}
_ESCAPES: Final = {"n": "\n", "t": "\t", "r": "\r", "b": "\b", "f": "\f"}


@dataclass(frozen=True, slots=True, repr=False)
class Symbol:
    """A symbol, keyword or character, as written. It is not equal to any string."""

    text: str

    def __repr__(self) -> str:
        return self.text


class Map(dict[Any, Any]):
    """An EDN map. It is hashable, because maps can be keys and set members, and it must not be modified."""

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(frozenset(self.items()))


class Parser:
    """Reads values from a text, and raises ValueError on a syntax error. Lists and vectors both become tuples."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._tokens = (token for token in _TOKEN.finditer(text) if token.lastgroup != "space")
        self._position = 0
        self._counted_position, self._counted_lines = 0, 1  # counting from the start every time would be quadratic

    @property
    def line(self) -> int:
        """The line on which the latest value begins or, after a syntax error, the line of the error."""
        if self._position < self._counted_position:
            self._counted_position, self._counted_lines = 0, 1
        self._counted_lines += self._text.count("\n", self._counted_position, self._position)
        self._counted_position = self._position
        return self._counted_lines

    def is_empty(self) -> bool:
        """Return whether the text contains only whitespace and comments."""
        return all(token.lastgroup == "space" for token in _TOKEN.finditer(self._text))

    def values(self) -> Iterator[Any]:
        """Yield the top-level values."""
        for token in self._elements(None, 0):
            yield self._value(token, 0)

    def records(self) -> Iterator[Any]:
        """Yield the top-level values, replacing each list or vector with its elements."""
        for token in self._elements(None, 0):
            for element in self._elements(token, 0) if token[0] in ("[", "(") else (token,):
                value = self._value(element, 0)
                self._position = element.start()
                yield value

    def _elements(self, opener: re.Match[str] | None, depth: int) -> Iterator[re.Match[str]]:
        """Yield the first token of each element in a collection. The caller consumes the rest of the element."""
        closer = opener and _CLOSERS[opener[0]]
        for token in self._tokens:
            if token[0] == closer:
                return
            if token.lastgroup == "discard":
                self._value_after(token, depth)
            else:
                yield token
        if opener is not None:
            self._position = opener.start()
            raise ValueError(f"{opener[0]!r} has no closing {closer!r}: check whether the file is truncated")

    def _value(self, token: re.Match[str], depth: int) -> Any:
        self._position, text = token.start(), token[0]
        if depth > MAX_DEPTH:
            raise ValueError(f"values are nested more than {MAX_DEPTH} levels deep")
        match token.lastgroup:
            case "atom" if text.startswith("#") and not text.startswith(("##", "#'")):  # a tag, which is ignored
                return self._value_after(token, depth)
            case "atom":
                return _parse_atom(text)
            case "string":
                return _parse_string(text.removeprefix("#")[1:-1])
            case "open":
                items = [self._value(element, depth + 1) for element in self._elements(token, depth + 1)]
                self._position = token.start()
                return _make_collection(text, items)
            case "discard":
                self._value_after(token, depth)
                return self._value_after(token, depth)
            case "close":
                raise ValueError(f"unexpected {text!r}")
            case _:
                raise ValueError("a string has no closing quote: check whether the file is truncated")

    def _value_after(self, prefix: re.Match[str], depth: int) -> Any:
        if (token := next(self._tokens, None)) is None:
            raise ValueError(f"expected a value after {prefix[0]!r}")
        return self._value(token, depth + 1)


def _make_collection(opener: str, items: list[Any]) -> Any:
    if opener != "{":
        return frozenset(items) if opener == "#{" else tuple(items)
    if len(items) % 2:
        raise ValueError("a map has a key without a value")
    return Map(zip(items[::2], items[1::2], strict=True))


def _parse_atom(text: str) -> Any:
    if text[0] == ":" or not re.match(r"[+-]?\d", text):
        return _CONSTANTS[text] if text in _CONSTANTS else Symbol(text)
    try:
        if re.fullmatch(r"[+-]?(\d+|0x[\da-fA-F]+)N?", text):
            return int(text.removesuffix("N"), 16 if "x" in text else 10)
        if "/" in text:
            return Fraction(text)
        return Decimal(text[:-1]) if text.endswith("M") else float(text)
    except ValueError, ArithmeticError:
        raise ValueError(f"invalid number {text!r}") from None


def _parse_string(body: str) -> str:
    if "\\" not in body:
        return body
    text = re.sub(
        r"\\(?:u([\da-fA-F]{4})|(.))",
        lambda escape: chr(int(escape[1], 16)) if escape[1] else _ESCAPES.get(escape[2], escape[2]),
        body,
    )
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass")  # joins surrogate pairs
