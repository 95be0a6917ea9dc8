"""Describes a pickled value from its opcodes alone, without importing or calling anything that the pickle names."""

import io
import pickletools
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final
from uuid import UUID

ELLIPSIS: Final = "…"
MAX_DEPTH: Final = 20
MAX_OPCODES: Final = 400  # more than a preview can show, unless the pickle has a class by value
_BY_VALUE: Final = "_make_skeleton_"  # the prefix of the functions with which cloudpickle rebuilds a class
_BRACKETS: Final = {"list": "[]", "tuple": "()", "dict": "{}", "set": "{}"}
_CONSTANTS: Final = {"NONE": None, "NEWTRUE": True, "NEWFALSE": False}
_LITERALS: Final = "INT", "LONG", "FLOAT", "UNICODE", "BYTE", "STRING"  # parts of opcode names
# The size of the length field after each opcode for a string, and after each one for bytes.
_STRING_OPCODES: Final = {b"\x8c": 1, b"X": 4, b"\x8d": 8}
_BYTES_OPCODES: Final = {b"C": 1, b"B": 4, b"\x8e": 8, b"\x96": 8}


@dataclass(eq=False, repr=False)
class Outline:
    """A part of a pickled value, other than a primitive."""

    kind: str  # a key of `_BRACKETS`, "name", "call", or "prefix" for the beginning of a string or of bytes
    name: str = ""
    items: list[Any] = field(default_factory=list)  # elements, alternating keys and values, or arguments
    state: Any = None
    is_cut: bool = False  # the data ends inside it


def is_kind(value: Any, kind: str) -> bool:
    return isinstance(value, Outline) and value.kind == kind


def padded(part: Outline, count: int) -> list[Any]:
    """Return the first ``count`` items of a tuple, with None for those that are cut off."""
    return (part.items + [None] * count)[:count]


def outline(data: bytes | Outline, max_opcodes: int = MAX_OPCODES) -> Any:
    """Return the structure of a pickle, which may be truncated. Anything unreadable becomes an ellipsis."""
    try:
        return _Parser().parse(data.items[0] if isinstance(data, Outline) else data, max_opcodes)
    except Exception:
        return Outline("name", ELLIPSIS)


def preview(value: Any, limit: int) -> str:
    """Format an `outline` like `repr`, in at most ``limit`` characters. The work is bounded by ``limit`` too."""
    text = ""
    try:
        for part in _render(value, 0):
            if len(text := text + part) > limit:
                return text[: limit - 1] + ELLIPSIS
    except Exception:  # the data ends here, or has an unexpected shape
        return text[: limit - 1] + ELLIPSIS
    return text


class _Parser:
    """The pickle machine, with outlines in place of objects."""

    def __init__(self) -> None:
        self._levels: list[list[Any]] = [[]]  # the stack, split at each mark
        self._memo: dict[int, Any] = {}

    def parse(self, data: bytes, max_opcodes: int) -> Any:
        stream, end = io.BytesIO(data), 0
        budget = len(data) if _BY_VALUE.encode() in data else max_opcodes
        try:
            for _, (opcode, argument, _) in zip(range(budget), pickletools.genops(stream), strict=False):
                if opcode.name == "STOP":
                    return self._levels[-1][-1]
                self._execute(opcode.name, argument)
                end = stream.tell()
        except ValueError:
            self._levels[-1] += _string_prefix(data[end:])
        return self._close()

    def _pop(self, count: int | None = None) -> list[Any]:
        """Remove and return the top ``count`` items, or all items down to the last mark."""
        if count is None:
            return self._levels.pop()
        return [self._levels[-1].pop() for _ in range(count)][::-1]

    def _push(self, value: Any) -> None:
        self._levels[-1].append(value)

    def _execute(self, name: str, argument: Any) -> None:
        stack = self._levels[-1]
        match name:
            case "MEMOIZE" | "PUT" | "BINPUT" | "LONG_BINPUT":
                self._memo[len(self._memo) if argument is None else argument] = stack[-1]
            case "GET" | "BINGET" | "LONG_BINGET":
                stack.append(self._memo[argument])
            case "MARK":
                self._levels.append([])
            case "EMPTY_LIST" | "EMPTY_DICT" | "EMPTY_SET" | "EMPTY_TUPLE":
                stack.append(Outline(name.removeprefix("EMPTY_").lower()))
            case "TUPLE" | "TUPLE1" | "TUPLE2" | "TUPLE3":
                self._push(Outline("tuple", items=self._pop(int(name[5:]) if name[5:] else None)))
            case "FROZENSET":
                self._push(Outline("set", items=self._pop()))
            case "APPEND" | "SETITEM" | "APPENDS" | "SETITEMS" | "ADDITEMS":
                items = self._pop({"APPEND": 1, "SETITEM": 2}.get(name))
                _extend(self._levels[-1][-1], items, "dict" if name.startswith("SET") else "list")
            case "STACK_GLOBAL":
                stack.append(Outline("name", self._pop(2)[1]))
            case "REDUCE" | "NEWOBJ" | "NEWOBJ_EX":
                function, arguments, *keywords = self._pop(3 if name == "NEWOBJ_EX" else 2)
                stack.append(_call(function, arguments.items + keywords))
            case "BUILD":
                stack[-2].state = stack[-1]
                stack.pop()
            case "BINPERSID":
                stack[-1] = Outline("name", "<argument>")
            case "POP" | "POP_MARK":
                self._pop(1 if name == "POP" else None)
            case "PROTO" | "FRAME" | "READONLY_BUFFER":
                pass
            case _ if name in _CONSTANTS:
                stack.append(_CONSTANTS[name])
            case _ if any(part in name for part in _LITERALS):
                stack.append(argument)
            case _:
                raise ValueError(f"unsupported opcode {name}")

    def _close(self) -> Any:
        """Assemble what a truncated pickle has left on the stack."""
        while len(self._levels) > 1:
            items, below = _nest(self._levels.pop(), is_marked=True), self._levels[-1]
            if below and isinstance(below[-1], Outline) and below[-1].kind in ("list", "dict", "set"):
                below[-1].items += items
                below[-1].is_cut = True
            else:
                below.append(Outline("tuple", items=items, is_cut=True))
        items = _nest(self._levels[0], is_marked=False)
        return items[0] if len(items) == 1 else Outline("tuple", items=items, is_cut=True)


def _string_prefix(rest: bytes) -> list[Outline]:
    if size := _STRING_OPCODES.get(rest[:1]):
        return [Outline("prefix", items=[rest[1 + size :].decode(errors="ignore")])]
    return [Outline("prefix", items=[rest[1 + size :]])] if (size := _BYTES_OPCODES.get(rest[:1])) else []


def _extend(target: Outline, items: list[Any], kind: str) -> None:
    if target.kind != "call":
        target.items += items
    elif target.items and is_kind(target.items[-1], kind):  # a subclass, such as OrderedDict
        target.items[-1].items += items
    else:
        target.items.append(Outline(kind, items=items))


def _call(function: Outline, arguments: list[Any]) -> Any:
    if function.name == "known_class" or function.name.startswith(_BY_VALUE):
        return Outline("name", arguments[1].rpartition(".")[2])
    if function.name == "getattr":
        return Outline("name", f"{arguments[0].name}.{arguments[1]}")
    # The remaining cases are the calls with which `value_reducer` rebuilds a container or an exception.
    if function.name.endswith(".__new__"):
        return Outline("call", arguments[0].name, arguments[1:])
    if function.name == "getitem" and is_kind(arguments[0], "tuple"):
        return arguments[0].items[arguments[1]]
    if function.name.endswith((".extend", ".update", ".__init__")) and is_kind(arguments[0], "call"):
        arguments[0].items += arguments[1:]
    if function.name == "starmap" and is_kind(arguments[1], "call") and arguments[1].name == "dict.items":
        _set_item, container = arguments[0].items  # of a `partial`
        container.items += arguments[1].items
    return Outline("call", function.name, arguments)


def _nest(items: list[Any], *, is_marked: bool) -> list[Any]:
    """Move the items that were waiting for an opcode into the call or container that they belong to."""
    for at in range(len(items) - 2, -1, -1):
        if not isinstance(head := items[at], Outline):
            continue
        rest = items[at + 1 :]
        is_empty = head.kind in ("list", "dict") and not head.items and not head.is_cut
        if head.kind == "name":
            arguments = rest[0].items if len(rest) == 1 and is_kind(rest[0], "tuple") else rest
            items[at:] = [Outline("call", head.name, arguments, is_cut=True)]
        elif head.kind == "call" and head.state is None and len(rest) == 1 and is_kind(rest[0], "dict"):
            items[at:] = [Outline("call", head.name, head.items, rest[0], is_cut=True)]
        elif is_empty and len(rest) <= (1 if head.kind == "list" else 2):
            # After a mark, they could also be the siblings of an empty container.
            items[at:] = [Outline(head.kind, items=[] if is_marked else rest, is_cut=True)]
    return items


def _render(value: Any, depth: int) -> Iterator[str]:
    """Yield the text of a value in nonempty parts. Raise EOFError where the data ends."""
    if not isinstance(value, Outline):
        yield f"<{value.bit_length()} bits>" if isinstance(value, int) and value.bit_length() > 512 else repr(value)
    elif depth > MAX_DEPTH:
        yield ELLIPSIS
    elif value.kind == "prefix":
        yield repr(value.items[0])[:-1]
        raise EOFError
    elif value.kind == "name":
        yield value.name or "?"
    elif value.kind == "call":
        yield from _render_call(value, depth + 1)
    elif value.kind == "set" and not value.items and not value.is_cut:
        yield "set()"
    else:
        yield _BRACKETS[value.kind][0]
        for at, item in enumerate(value.items):
            if at:
                yield ": " if value.kind == "dict" and at % 2 else ", "
            yield from _render(item, depth + 1)
        if value.is_cut:
            raise EOFError
        yield ",)" if value.kind == "tuple" and len(value.items) == 1 else _BRACKETS[value.kind][1]


def _render_call(call: Outline, depth: int) -> Iterator[str]:
    name, arguments, state = call.name, call.items, call.state
    if name == "rebuild_chain":
        yield from _render_error_chain(arguments[0].items, 0, depth)
        return
    if name == "Sealed" and arguments:
        yield from _render(outline(arguments[0]), depth + 1)
        return
    if name == "raise_unreadable":
        yield f"<not stored: {arguments[0]}>"
        return
    if name == "rebuild_error":
        if is_kind(arguments[0], "call"):  # the data ends in its arguments
            yield from _render(arguments[0], depth)
            return
        name, arguments, state = arguments[0].name, arguments[1].items, arguments[2]
    elif is_kind(state, "dict") and state.items[:1] == ["args"] and _is_tuple_of(state.items[1], arguments):
        state = Outline("dict", items=state.items[2:])  # an exception, whose arguments are shown already
    elif name in ("date", "datetime") and arguments and isinstance(packed := arguments[0], bytes):
        text = f"{packed[0] << 8 | packed[1]:04}-{packed[2] & 127:02}-{packed[3]:02}"
        arguments = [text + (" {:02}:{:02}:{:02}".format(*packed[4:7]) if packed[4:] else ""), *arguments[1:]]
    elif name == "UUID" and is_kind(state, "dict") and state.items[:1] == ["int"]:
        arguments, state = [str(UUID(int=state.items[1]))], None
    elif name in ("_frombuffer", "_reconstruct"):  # NumPy
        yield "ndarray" + (f"(shape={preview(arguments[2], 40)})" if len(arguments) == 4 else f"({ELLIPSIS})")
        return
    elif name.startswith("_rebuild_tensor"):  # PyTorch
        yield "Tensor" + (f"(shape={preview(arguments[2], 40)})" if len(arguments) > 3 else f"({ELLIPSIS})")
        return
    elif name in ("_class_setstate", "_function_setstate"):  # the data ends in the definition of a class or function
        raise EOFError
    yield f"{name}("
    labelled: Iterable[tuple[str, Any]] = (("", each) for each in arguments)
    separator = ""
    for group in (labelled, _attributes(state)):
        for label, item in group:
            if separator or label:
                yield separator + label
            yield from _render(item, depth)
            separator = ", "
    if call.is_cut:
        raise EOFError
    yield ")"


def _is_tuple_of(value: Any, items: list[Any]) -> bool:
    return is_kind(value, "tuple") and value.items == items


def _attributes(state: Any) -> Iterator[tuple[str, Any]]:
    """Yield a label and a value for each attribute in an object's state."""
    if is_kind(state, "tuple") and len(state.items) == 2 and state.items[0] is None:  # slots
        state = state.items[1]
    if is_kind(state, "dict") and state.items[:1] == ["__dict__"]:  # pydantic
        state = state.items[1]
    if is_kind(state, "dict"):
        for key, item in zip(state.items[::2], state.items[1::2], strict=False):
            yield f"{key if isinstance(key, str) else '?'}=", item
    elif state is not None:
        yield "", state


def _render_error_chain(nodes: list[Any], index: int, depth: int) -> Iterator[str]:
    """Render the argument of `rayraft.workflows.outcomes.rebuild_chain`."""
    if depth > MAX_DEPTH:
        raise EOFError
    data, members, cause, context, suppresses = padded(nodes[index], 5)
    error = outline(data)
    if is_kind(error, "tuple") and members is not None:
        yield f"{error.items[0].name}({preview(error.items[1], 100)}"
        for member in members.items:
            yield ", "
            yield from _render_error_chain(nodes, member, depth + 1)
        yield ")"
    else:
        yield from _render(error, depth)
    if cause is not None or (context is not None and not suppresses):
        yield " while handling " if cause is None else " from "
        yield from _render_error_chain(nodes, context if cause is None else cause, depth + 1)
