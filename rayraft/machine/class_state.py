"""Re-exports that keep stored pickles loadable (`rayraft.versions.pickled_as`)."""

from rayraft.machine.code.class_state import WithClassState as WithClassState
