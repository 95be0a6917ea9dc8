"""Read annotations and signatures. Since Python 3.14 that evaluates them, and their names need not exist."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any

if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations

    def annotations_of(owner: Any) -> dict[str, Any]:
        """Return the own annotations of a class or function, with forward references for undefined names."""
        try:
            return owner.__annotations__  # type: ignore[no-any-return]
        except Exception:  # an annotation may be any expression
            return _leniently(lambda form: get_annotations(owner, format=form))  # type: ignore[no-any-return]

    def signature_of(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
        """Like `inspect.signature`, with forward references for undefined names."""
        return _leniently(  # type: ignore[no-any-return]
            lambda form: inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=form)
        )

    def _leniently(read: Callable[[Format], Any]) -> Any:
        try:
            return read(Format.FORWARDREF)
        except Exception:  # such as the TypeError of ``"Node" | None``
            return read(Format.STRING)

else:
    signature_of = inspect.signature

    def annotations_of(owner: Any) -> dict[str, Any]:
        """Return the own annotations of a class or function."""
        return vars(owner).get("__annotations__", {}) if isinstance(owner, type) else owner.__annotations__  # type: ignore[no-any-return]
