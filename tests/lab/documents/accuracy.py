"""Judges the reading of each file, and sums the verdicts up by format and by language."""

import re
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from tests.lab.documents.planting import find_secrets
from tests.lab.documents.readers import Reading
from tests.lab.documents.samples import Sample
from tests.lab.documents.scoring import Comparison

MIN_SHARE = 0.99
_EXAMPLES = 4


@dataclass(frozen=True)
class Verdict:
    sample: Sample
    comparison: Comparison
    messages: list[str]
    is_named: bool
    """Whether the owner is warned about the text. A remark on a planted file may be about its secrets alone, so such
    a file counts as named only if its clean variant is named too."""
    learnt_secrets: list[str]

    @property
    def outcome(self) -> Literal["read", "only_named", "failed"]:
        if self.comparison.share >= MIN_SHARE:
            return "read"
        return "only_named" if self.is_named else "failed"

    @property
    def is_clean(self) -> bool:
        return self.sample.name == self.sample.clean_name


def judge(samples: list[Sample], folder: Path, read: Callable[[Path], Reading]) -> list[Verdict]:
    readings = {sample.name: read(folder / sample.name) for sample in samples}
    verdicts = []
    for sample in samples:
        reading = readings[sample.name]
        verdict = Verdict(
            sample=sample,
            comparison=Comparison(sample.text, reading.text, has_spaces=sample.has_spaces),
            messages=reading.messages,
            is_named=bool(reading.messages and readings[sample.clean_name].messages),
            learnt_secrets=find_secrets(reading.text, sample.secrets),
        )
        verdicts.append(verdict)
    return verdicts


def summarise(verdicts: list[Verdict]) -> dict[str, Any]:
    """Return the figures for the result file, with a row for every file that was not read well."""
    by_writer: dict[tuple[str, str], list[Verdict]] = {}
    pdfs_by_language: dict[str, list[Verdict]] = {}
    learnt_ways: Counter[str] = Counter()
    remarks_on_clean_files: Counter[str] = Counter()
    for verdict in verdicts:
        sample = verdict.sample
        by_writer.setdefault((sample.format, sample.writer), []).append(verdict)
        if sample.format == "PDF":
            pdfs_by_language.setdefault(sample.language, []).append(verdict)
        learnt_ways.update(f"{sample.format}, {sample.writer}: {way}" for way in verdict.learnt_secrets)
        if verdict.is_clean:
            remarks_on_clean_files.update(re.sub(r": [\d,]+ in FILE.*", "", message) for message in verdict.messages)

    return {
        "total": _totals(verdicts),
        "formats": [
            {"format": file_format, "writer": writer, **_totals(group)}
            for (file_format, writer), group in sorted(by_writer.items())
        ],
        "pdf_languages": {language: _totals(group) for language, group in pdfs_by_language.items()},
        "learnt_secrets": dict(learnt_ways),
        "remarks_on_clean_files": dict(remarks_on_clean_files),
        "not_read": [
            {"file": verdict.sample.name, "share": round(verdict.comparison.share, 4), "outcome": verdict.outcome}
            for verdict in verdicts
            if verdict.outcome != "read"
        ],
    }


def _totals(verdicts: list[Verdict]) -> dict[str, Any]:
    outcomes = Counter(verdict.outcome for verdict in verdicts)
    shares = [verdict.comparison.share for verdict in verdicts]
    return {
        "files": len(verdicts),
        "read": outcomes["read"],
        "only_named": outcomes["only_named"],
        "failed": outcomes["failed"],
        "clean_and_read_but_named": sum(
            each.is_clean and each.is_named and each.outcome == "read" for each in verdicts
        ),
        "mean_share": round(sum(shares) / len(shares), 4),
        "least_share": round(min(shares), 4),
        "ways": len({way for verdict in verdicts for way in verdict.sample.secrets}),
        "secrets": sum(len(verdict.sample.secrets) for verdict in verdicts),
        "secrets_learnt": sum(len(verdict.learnt_secrets) for verdict in verdicts),
    }


def describe_faults(verdicts: list[Verdict]) -> str:
    """Return Markdown that lists, by format, each file with a wrong word, a learnt secret or a needless remark."""
    lines = []
    for file_format in sorted({verdict.sample.format for verdict in verdicts}):
        lines.append(f"\n## {file_format}\n")
        for verdict in verdicts:
            comparison = verdict.comparison
            has_fault = comparison.errors or verdict.learnt_secrets or (verdict.is_clean and verdict.messages)
            if verdict.sample.format != file_format or not has_fault:
                continue
            lines.append(f"- {verdict.sample.name}: {verdict.outcome}, {comparison.share:.1%}")
            if verdict.learnt_secrets:
                lines.append(f"  - SECRETS LEARNT: {'; '.join(verdict.learnt_secrets)}")
            lines += [f"  - says: {message}" for message in verdict.messages]
            differences = comparison.differences()
            step = max(1, len(differences) // _EXAMPLES)
            lines += [f"  - {difference}" for difference in differences[::step][:_EXAMPLES]]
    return "\n".join(lines) + "\n"
