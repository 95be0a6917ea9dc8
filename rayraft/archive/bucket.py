"""The archive's interface to object storage. Cloud stores, directories and the simulator all follow this contract.

1. An object is written atomically, is durable once `create` returns, and is never modified.
2. Of several concurrent `create` calls for one name, at most one succeeds.
3. Reads and listings reflect every completed write.
4. Any failure raises ArchiveUnavailable, without credentials in its message. A failed write may still take effect.
   A missing bucket or a denied request is a failure, and never looks like a missing object in `list`.
   `failure_of` tells whether a retry can help.
"""

import enum
from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol

from rayraft.errors import ArchiveUnavailable


class StoreFailure(enum.Enum):
    """Whether a failed request is worth retrying."""

    TRANSIENT = "transient"  # throttling, a server error, a timeout or a reset connection
    UNREACHABLE = "unreachable"  # an outage or a wrong address, which look alike
    PERMANENT = "permanent"  # denied, a missing bucket or a bad configuration


def unavailable_error(message: str, failure: StoreFailure) -> ArchiveUnavailable:
    error = ArchiveUnavailable(message)
    vars(error)["failure"] = failure.value
    return error


def failure_of(error: ArchiveUnavailable) -> StoreFailure:
    return StoreFailure(vars(error).get("failure", StoreFailure.TRANSIENT.value))


class StoredObject(NamedTuple):
    name: str
    size: int
    modified: float  # Unix time, by the store's clock


class Bucket(Protocol):
    """The objects below one URL. Names are relative to it and use ``/``. All methods are thread-safe."""

    url: str

    def create(self, name: str, data: bytes) -> bool:
        """Write an object unless it exists, and return whether it was written.

        A client that retries internally may return False for its own write, so compare the content if it matters.
        """

    def read(self, name: str, length: int | None = None) -> bytes | None:
        """Return an object, or at most its first ``length`` bytes. Return None if it does not exist."""

    def list(self, directory: str) -> Iterator[StoredObject]:
        """Yield all objects below ``directory`` ("" for all) in lexicographic order, fetching pages on demand."""

    def delete(self, names: Sequence[str]) -> None:
        """Delete objects. Missing ones are ignored."""
