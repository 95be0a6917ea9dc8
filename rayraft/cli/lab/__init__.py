"""Commands that benchmark and test rayraft itself. They are imported only when invoked, or for --help."""

from rayraft.cli.lab import demo, chaos, simulate, bench  # noqa: F401, I001
