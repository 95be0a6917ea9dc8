"""Re-exports that keep stored pickles loadable (`rayraft.versions.pickled_as`)."""

from rayraft.machine.code.former_names import formerly as formerly
