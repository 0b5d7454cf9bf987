"""Moved."""

from ptq4vm.phases.fitting.workers import ReportingCallback

__all__ = ["ReportingCallback"]
