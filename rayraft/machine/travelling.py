"""Re-exports that keep stored pickles loadable (`rayraft.versions.pickled_as`)."""

from rayraft.machine.code.by_value import make_cached as make_cached
