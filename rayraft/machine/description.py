"""The signatures and docstrings of the running class, as plain values that a client can read without that class."""

import builtins
import inspect
import re
from annotationlib import Format
from collections.abc import Iterable
from typing import Any

DESCRIBE_CLASS = "__rayraft_describe__"  # a query that returns the result of `describe`
_LITERAL_TYPES = (type(None), bool, int, float, str, bytes)


class _Source(str):
    """An annotation or a default that is known only as text."""

    __slots__ = ()
    __repr__ = str.__str__


def describe(obj: Any, names: Iterable[str]) -> tuple[str, dict[str, Any]]:
    """Return the docstring of the object's class, and each method's docstring, parameters and return annotation."""
    methods = {}
    for name in sorted(names):
        method = getattr(obj, name)
        signature = inspect.signature(method, annotation_format=Format.STRING)
        parameters = [
            (each.name, int(each.kind), _encode_default(each.default), _encode_annotation(each.annotation))
            for each in signature.parameters.values()
        ]
        methods[name] = (inspect.getdoc(method) or "", parameters, _encode_annotation(signature.return_annotation))
    return inspect.cleandoc(type(obj).__doc__ or ""), methods


def decode_method(described: Any) -> tuple[inspect.Signature, str]:
    """Return the signature and the docstring of one method in the result of `describe`."""
    doc, encoded_parameters, returned = described
    parameters = [
        inspect.Parameter(name, kind, default=_decode_default(*default), annotation=_decode_annotation(annotation))
        for name, kind, default, annotation in encoded_parameters
    ]
    return inspect.Signature(parameters, return_annotation=_decode_annotation(returned)), doc


def _encode_default(value: Any) -> tuple[Any, ...]:
    if value is inspect.Parameter.empty:
        return ()
    if type(value) in _LITERAL_TYPES:
        return (value,)
    return None, re.sub(r" at 0x\w+", "", repr(value))  # an address differs between nodes


def _decode_default(value: Any = inspect.Parameter.empty, text: str = "") -> Any:
    return _Source(text) if text else value


def _encode_annotation(annotation: Any) -> str:
    return "" if annotation is inspect.Parameter.empty else str(annotation)


def _decode_annotation(text: str) -> Any:
    return getattr(builtins, text, _Source(text)) if text else inspect.Parameter.empty
