"""Read annotations and signatures. That evaluates them, and their names need not exist."""

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable
from typing import Any


def annotations_of(owner: Any) -> dict[str, Any]:
    """Return the own annotations of a class or function, with forward references for undefined names."""
    try:
        return owner.__annotations__  # type: ignore[no-any-return]
    except Exception:  # an annotation may be any expression
        return _leniently(lambda form: get_annotations(owner, format=form))


def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Like `inspect.signature`, with forward references for undefined names."""
    return _leniently(lambda form: inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=form))


def _leniently[Result](read: Callable[[Format], Result]) -> Result:
    try:
        return read(Format.FORWARDREF)
    except Exception:  # such as the TypeError of ``"Node" | None``
        return read(Format.STRING)
