"""Prints the findings of `tapestry doctor` as they come, and keeps them for its verdict."""

from typing import Any

from rich.console import Console
from rich.text import Text

from peers.terminal.wrapping import wrap_for_terminal
from peers.tools.doctor.finding import Finding, Verdict

_VERDICT_LABELS = {"good": ("ok   ", "green"), "note": ("note ", "yellow"), "wrong": ("wrong", "red")}
"""The label and colour with which a finding's line begins."""


class Report:
    """The findings so far."""

    def __init__(self, *, on_stderr: bool) -> None:
        self._console = Console(stderr=on_stderr, highlight=False, soft_wrap=True)
        self._findings: list[Finding] = []

    @property
    def is_ready(self) -> bool:
        """Whether no finding keeps the machine from taking part."""
        return all(finding.verdict is not Verdict.WRONG for finding in self._findings)

    def add(self, *findings: Finding) -> None:
        """Keep and print findings."""
        for finding in findings:
            self._findings.append(finding)
            self._print(finding)

    def conclude(self, text: str) -> None:
        """Print the report's last line."""
        self._console.print(text, style="bold")

    def for_json(self) -> dict[str, Any]:
        """Return the verdict and the findings as fields for `--json`."""
        return {"ready": self.is_ready, "findings": [finding.for_json() for finding in self._findings]}

    def _print(self, finding: Finding) -> None:
        console = self._console
        label, style = _VERDICT_LABELS[finding.verdict]
        line = wrap_for_terminal(f"{label} {finding.check}: {finding.found}", console.file)
        console.print(Text.assemble((label, style), line.removeprefix(label)))
        if finding.remedy:
            console.print(Text(wrap_for_terminal(f"      {finding.remedy}", console.file), "dim"))
