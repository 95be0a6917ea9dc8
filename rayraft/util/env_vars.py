"""Change the environment variables of this process for a while."""

import contextlib
import os
from collections.abc import Iterable, Iterator


@contextlib.contextmanager
def preserve_env_vars(names: Iterable[str]) -> Iterator[None]:
    """Restore these environment variables on exit."""
    before = {name: os.environ.get(name) for name in names}
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
