"""Re-exports that keep stored pickles loadable (`rayraft.versions.pickled_as`)."""

from rayraft.machine.code.migration import NewAttributes as NewAttributes
