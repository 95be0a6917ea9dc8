"""The two class versions of `rayraft.lab.chaos.store`, with their data on disk."""

from typing import Final

from rayraft.lab.chaos.store import CountingStore, Store
from rayraft.machine.keyvalue_disk import DiskKeyValue


class DiskStore(DiskKeyValue, Store):
    """`Store` as a `DiskKeyValue`."""

    @classmethod
    def __rayraft_migrate__(cls, old: CountingStore) -> Store:  # an upgrade ignores an inherited hook
        return super().__rayraft_migrate__(old)


class CountingDiskStore(CountingStore, DiskStore):
    """Its counts are in memory, so replicas diverge unless a node restores memory and disk to the same log entry."""

    def __init__(self) -> None:
        self.__setstate__({"data": {}, "changes": {}})

    @classmethod
    def __rayraft_migrate__(cls, old: Store) -> CountingStore:
        return super().__rayraft_migrate__(old)


DISK_STORE_CLASS_VERSIONS: Final = (CountingDiskStore, DiskStore)
