"""Histories of client operations, and a linearizability checker for them."""

from rayraft.lab.history.checker import Limits, Report, Verdict, Violation, check
from rayraft.lab.history.operations import History, Kind, Operation, Recording

__all__ = ["History", "Kind", "Limits", "Operation", "Recording", "Report", "Verdict", "Violation", "check"]
