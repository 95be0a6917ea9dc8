"""Every call of cloudpickle's private API, so that a cloudpickle upgrade is checked in one place.

Stored pickles also name these functions, so the unpicklers that intercept them match those names.
"""

from typing import Final

from cloudpickle import cloudpickle

builtin_type: Final = cloudpickle._builtin_type
class_reduce: Final = cloudpickle._class_reduce
class_setstate: Final = cloudpickle._class_setstate
code_reduce: Final = cloudpickle._code_reduce
dynamic_class_reduce: Final = cloudpickle._dynamic_class_reduce
dynamic_subimport: Final = cloudpickle.dynamic_subimport
extract_class_dict: Final = cloudpickle._extract_class_dict
extract_code_globals: Final = cloudpickle._extract_code_globals
get_cell_contents: Final = cloudpickle._get_cell_contents
lookup_module_and_name: Final = cloudpickle._lookup_module_and_qualname
make_skeleton_class: Final = cloudpickle._make_skeleton_class
make_skeleton_enum: Final = cloudpickle._make_skeleton_enum
make_typevar: Final = cloudpickle._make_typevar
should_pickle_by_reference: Final = cloudpickle._should_pickle_by_reference
subimport: Final = cloudpickle.subimport
tracker_id: Final = cloudpickle._get_or_create_tracker_id
typevar_reduce: Final = cloudpickle._typevar_reduce


def tracked_class(class_id: str) -> type | None:
    """Return the class that this process has pickled or unpickled by value under an ID."""
    cls: type | None = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(class_id)
    return cls


def tracked_classes() -> list[type]:
    with cloudpickle._DYNAMIC_CLASS_TRACKER_LOCK:
        return list(cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS)


def add_class_id(cls: type, class_id: str) -> None:
    """Make one more ID unpickle as a class."""
    with cloudpickle._DYNAMIC_CLASS_TRACKER_LOCK:
        cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.setdefault(class_id, cls)


def redirect_tracked_classes(replaced: type, replacement: type | None) -> None:
    """Make the IDs of a class unpickle as another class, or with None as a new one."""
    with cloudpickle._DYNAMIC_CLASS_TRACKER_LOCK:
        for class_id in [key for key, cls in cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.items() if cls is replaced]:
            if replacement is None:
                del cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID[class_id]
            else:
                cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID[class_id] = replacement
