"""Histories of client operations, and a linearizability checker for them.

Start with `operations.py`, which defines a history, then read `checker.py`. `formats.py` reads history files.
"""

from rayraft.lab.history.checker import Limits, Report, Verdict, Violation, check
from rayraft.lab.history.operations import History, Kind, Operation, Recording

__all__ = ["History", "Kind", "Limits", "Operation", "Recording", "Report", "Verdict", "Violation", "check"]
