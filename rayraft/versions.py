"""The package version, and pickle formats that stay readable across versions, in Ray calls and in stored data."""

import dataclasses
from collections.abc import Callable
from typing import Any, TypeVar

import msgspec

__version__ = "4.0.0"
Record = TypeVar("Record", bound=type)


def between_versions[Record: type](cls: Record) -> Record:
    """Pickle a dataclass or Struct by field name, so that later versions can add fields.

    Unknown fields are ignored and missing fields get their defaults, so every new field needs a default. A field
    with ``compare=False`` is omitted while it holds its default, so adding one changes no existing pickle or digest.
    """
    fields = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ()
    optional = [field for field in fields if field.init and not field.compare]

    def reduce(self: Any) -> tuple[Any, ...]:
        values = {name: getattr(self, name) for name in _fields(cls)}
        for field in optional:
            if values[field.name] == field.default:
                del values[field.name]
        return _made, (cls, values)

    cls.__reduce__ = reduce  # type: ignore[assignment]
    if dataclasses.is_dataclass(cls):  # the first version pickled the list of its values
        cls.__setstate__ = _set_fields  # type: ignore[attr-defined]
    return cls


def with_later_fields(*later: str) -> Callable[[Record], Record]:
    """Let a Struct keep the pickle, digest and repr that it had without the ``later`` fields, while they are empty.

    Otherwise it is pickled as by `between_versions`, so that earlier versions ignore them.
    """

    def decorate(cls: Record) -> Record:
        def reduce(self: Any) -> tuple[Any, ...]:
            values = msgspec.structs.asdict(self)
            if any(values[name] for name in later):
                return _made, (cls, values)
            rebuild = msgspec.Struct.__reduce__(self)[0]
            return rebuild, (cls, {name: value for name, value in values.items() if name not in later})

        def describe(self: Any) -> str:
            _, (_, values) = reduce(self)
            return f"{cls.__name__}({', '.join(f'{name}={value!r}' for name, value in values.items())})"

        cls.__reduce__ = reduce  # type: ignore[assignment]
        cls.__repr__ = describe  # type: ignore[assignment]
        return cls

    return decorate


def stored_with(first: int) -> Callable[[Record], Record]:
    """Pickle a frozen dataclass as a list of values, the format in which users may already have stored it.

    The original format has the ``first`` fields. Trailing newer fields are omitted while they hold their defaults, so
    that equal objects have the same pickle and digest in every version.
    """

    def decorate(cls: Record) -> Record:
        fields = dataclasses.fields(cls)

        def getstate(self: Any) -> list[Any]:
            values = [getattr(self, field.name) for field in fields]
            while len(values) > first and values[-1] == _default(fields[len(values) - 1]):
                values.pop()
            return values

        cls.__getstate__ = getstate  # type: ignore[method-assign, assignment]
        cls.__setstate__ = _set_fields  # type: ignore[attr-defined]
        return cls

    return decorate


def _set_fields(self: Any, state: list[Any]) -> None:
    """Set the fields from a list of values. Missing fields get their defaults."""
    fields = dataclasses.fields(self)
    rest = [_default(field) for field in fields[len(state) :]]
    for field, value in zip(fields, [*state, *rest], strict=False):  # a newer version may have stored more
        object.__setattr__(self, field.name, value)


def _default(field: dataclasses.Field[Any]) -> Any:
    return field.default if field.default_factory is dataclasses.MISSING else field.default_factory()


def _made(cls: type, values: dict[str, Any]) -> Any:
    """Unpickle a `between_versions` record. Pickles refer to this function by name."""
    return cls(**{name: values[name] for name in _fields(cls) if name in values})


def _fields(cls: Any) -> tuple[str, ...]:
    if issubclass(cls, msgspec.Struct):
        return tuple(cls.__struct_fields__)
    return tuple(field.name for field in dataclasses.fields(cls) if field.init)
