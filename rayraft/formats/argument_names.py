"""Earlier names of keyword arguments, which stored source, unfinished workflow runs and stored handles may pass.

`normalize_arguments` accepts each one wherever a function declares the current name. A workflow hashes a call before
that, as the program spelled it, so the hashes in its history stay valid.
"""

from typing import Final

CURRENT_ARGUMENT_NAMES: Final = {
    "timeout_s": "timeout",
    "start_timeout_s": "start_timeout",
    "in_parts": "chunked",
}
