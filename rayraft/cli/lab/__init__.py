"""The commands that measure and test rayraft itself. They are imported when one is called, or for --help."""

from rayraft.cli.lab import demo, chaos, proof, bench  # noqa: F401, I001
