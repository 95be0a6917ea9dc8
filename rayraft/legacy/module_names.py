"""The old names of rayraft's modules, relative to the package. `rayraft.legacy.importer` keeps them importable.

Pickles, digests and stored source contain module names, so a released name must stay valid. To move a released module,
add it to `MOVED`, or change its location there if it has moved before.
"""

# Old packages that have no folder. They import as empty packages, so that the old names below them resolve.
REMOVED_PACKAGES = {
    "ray.hosting",
}

# Old names that are aliases of the module that has their contents. That module keeps its own name, so each class or
# function that is pickled under the old name needs `rayraft.versions.pickled_as`.
MERGED = {
    "client.sharded": "sharding.handle",
    "machine.attributes": "machine.code.migration",
    "machine.class_state": "machine.code.class_state",
    "machine.classes": "machine.code.classes",
    "machine.former": "machine.code.former_names",
    "machine.travelling": "machine.code.by_value",
    "ray.connecting": "connecting",
    "ray.hosting.handle": "ray.process.hosting.handle",
    "ray.hosting.host": "ray.process.hosting.host",
}

# Old names, and the locations of their files. Each file runs under its old name, which is therefore its `__name__` and
# the `__module__` of all that it defines.
MOVED: dict[str, str] = {}
