"""What runs on Windows: gateway clients, but nothing that needs nodes or a connection to Ray."""

import sys
from typing import Any, Final, NoReturn

from rayraft.errors import BadConfiguration

IS_WINDOWS: Final = sys.platform == "win32"


def unavailable_on_windows(feature: str) -> Exception:
    return BadConfiguration(
        f"{feature} is not available on Windows: nodes need Linux, and so do the processes that manage or reach them "
        "through Ray. Use Linux or WSL, or run `rayraft gateway` there and connect to rayraft://HOST:PORT/NAME"
    )


def reject_on_windows(feature: str) -> None:
    """Raise BadConfiguration on Windows. Call this before importing the feature's modules, which would fail."""
    if IS_WINDOWS:
        raise unavailable_on_windows(feature)


class UnavailableOnWindows(type):
    """Replaces a public function or class. It raises only when it is used, so imports and annotations still work."""

    def __call__(cls, *args: Any, **kwargs: Any) -> NoReturn:
        raise unavailable_on_windows(f"rayraft.{cls.__name__}")
