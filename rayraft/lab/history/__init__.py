"""Histories of what clients asked and were answered, and the check whether one order explains them all."""

from rayraft.lab.history.checker import Limits, Report, Verdict, Violation, check
from rayraft.lab.history.operations import History, Kind, Operation, Recording

__all__ = ["History", "Kind", "Limits", "Operation", "Recording", "Report", "Verdict", "Violation", "check"]
