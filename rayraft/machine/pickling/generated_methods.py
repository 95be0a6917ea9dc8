"""Generate again the methods of a dataclass or named tuple that another Python has pickled. They have no source."""

import collections
import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, Final

# Until Python 3.14 these markers are pickled as new instances of a private class.
DATACLASS_MARKERS: Final = {"_MISSING_TYPE": dataclasses.MISSING, "_KW_ONLY_TYPE": dataclasses.KW_ONLY}


def marker_class(name: str) -> type:
    """Stand in for one of the classes of `DATACLASS_MARKERS`."""
    return type(name, (), {"__new__": lambda cls: DATACLASS_MARKERS[name]})


def is_generated(qualified_name: str, variables: Mapping[str, Any]) -> bool:
    """Return whether code of this name, with these global ``variables``, is one that `generate_methods` replaces."""
    is_constructor = str(variables.get("__name__")).startswith("namedtuple_")
    return is_constructor or qualified_name.startswith(("__create_fn__.<locals>.", "namedtuple.<locals>."))


def generate_methods(cls: type, attributes: dict[str, Any], is_stale: Callable[[Any], bool]) -> None:
    """Replace the generated functions that are stale among the pickled ``attributes`` of a class."""
    stale = {name: function for name, member in attributes.items() if is_stale(function := _function_of(member))}
    if not stale:
        return
    if "__dataclass_fields__" in attributes:
        twin = _dataclass_twin(cls, attributes)
    elif "_fields" in attributes:
        twin = _named_tuple_twin(cls, attributes)
        attributes.pop("__classdictcell__", None)  # the body of a `NamedTuple`, which only its annotations have used
    else:
        return
    for name in stale.keys() & vars(twin).keys():
        attributes[name] = vars(twin)[name]
        function = _function_of(attributes[name])
        function.__qualname__ = stale[name].__qualname__
        if (wrapped := getattr(function, "__wrapped__", None)) is not None:  # its module may not be imported here
            function.__module__ = wrapped.__module__ = cls.__module__
        if name == "__new__":
            function.__defaults__ = stale[name].__defaults__
        for cell in function.__closure__ or ():
            if cell.cell_contents is twin:
                cell.cell_contents = cls


def _function_of(member: Any) -> Any:
    return member.__func__ if type(member) in (staticmethod, classmethod) else member


def _named_tuple_twin(cls: type, attributes: Mapping[str, Any]) -> type:
    return collections.namedtuple(cls.__name__, attributes["_fields"], rename=True)


def _dataclass_twin(cls: type, attributes: Mapping[str, Any]) -> type:
    """Return a new dataclass that inherits the same fields, so that no code of the user's runs."""
    fields, parameters = attributes["__dataclass_fields__"], attributes["__dataclass_params__"]
    for field in fields.values():
        field.doc = getattr(field, "doc", None)  # new in Python 3.14
        for option in ("default", "default_factory", "kw_only"):
            if type(getattr(field, option)).__name__ == "_MISSING_TYPE":
                setattr(field, option, dataclasses.MISSING)
    inherited = {"__dataclass_fields__": fields, "__dataclass_params__": parameters}
    if "__post_init__" in attributes or hasattr(cls, "__post_init__"):
        inherited["__post_init__"] = None
    options = {name: getattr(parameters, name) for name in ("init", "repr", "eq", "order", "unsafe_hash", "frozen")}
    namespace = {"__module__": cls.__module__, "__doc__": cls.__name__}
    twin = type(cls.__name__, (type(cls.__name__, (), inherited),), namespace)
    return dataclasses.dataclass(twin, slots="__slots__" in attributes, **options)
