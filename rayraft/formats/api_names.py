"""Earlier names in the public API, which stored source, unfinished workflow runs and stored handles may use.

Each table maps an old name to the current one. The old names are in no signature, `__all__` or `dir()`.
"""

import sys
from typing import Any, Final

# `normalize_arguments` accepts these wherever a function declares the current name. A workflow hashes a call before
# that, as the program spelled it, so the hashes in its history stay valid.
CURRENT_ARGUMENT_NAMES: Final = {
    "timeout_s": "timeout",
    "start_timeout_s": "start_timeout",
    "in_parts": "chunked",
}
# Attributes of `rayraft`. Pickles and hashes use the rows for these functions in `stored_names.py`.
CURRENT_FUNCTION_NAMES: Final = {
    "after_end": "on_process_exit",
    "formerly": "renamed_from",
}
# `Flows` accepts these where it selects runs by their state.
CURRENT_RUN_STATE_NAMES: Final = {
    "abandoned": "left",
    "suspended": "resting",
}
_CURRENT_TASK_METHOD_NAMES: Final = {"give_back": "requeue"}


def task_attribute_by_old_name(task: object, name: str) -> Any:
    """The ``__getattr__`` of `Job` and `Part`. Any other name raises the usual AttributeError."""
    return object.__getattribute__(task, _CURRENT_TASK_METHOD_NAMES.get(name, name))


def old_star_imports(source: str) -> dict[str, Any]:
    """Return the globals that ``from rayraft import *`` gave this stored module, and gives no longer."""
    if "from rayraft import *" not in source:
        return {}
    return {name: getattr(sys.modules["rayraft"], name) for name in CURRENT_FUNCTION_NAMES}
