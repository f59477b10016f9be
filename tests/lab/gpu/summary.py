"""Formats the measured speeds and memory of the checks as a table, beside their predictions."""

from collections.abc import Iterator, Mapping
from typing import Any

_Row = tuple[str, float | None, float]
"""What was measured, the measurement if the device reports one, and the prediction."""
_STEP_LABELS = {"uncompiled_steps": "uncompiled step", "steps": "peer's step", "large_steps": "peer's step"}


def comparison_lines(checks: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return the table's lines, for as many checks as have reported figures."""
    rows = [*_speed_rows(checks), *_memory_rows(checks)]
    if not rows:
        return []

    lines = [f"{'':<52}{'measured':>10}{'predicted':>11}{'ratio':>7}"]
    for label, measured, predicted in rows:
        amount = "-" if measured is None else f"{measured:,.0f}"
        ratio = f"{measured / predicted:.2f}" if measured and predicted else "-"
        lines.append(f"{label:<52}{amount:>10}{predicted:>11,.0f}{ratio:>7}")
    lines.append("Speeds are predicted for compiled steps on a GPU, from this device's speed in a product of matrices.")
    return lines


def _speed_rows(checks: Mapping[str, Mapping[str, Any]]) -> Iterator[_Row]:
    for name, label in _STEP_LABELS.items():
        for step in checks.get(name, {}).get("steps", ()):
            subject = f"{label}, {_format_size(step)}, {step['dtype']}"
            yield f"tokens/s: {subject}", step["tokens_per_s"], step["predicted_tokens_per_s"]


def _memory_rows(checks: Mapping[str, Mapping[str, Any]]) -> Iterator[_Row]:
    step = checks.get("memory", {})
    if "predicted_bytes" in step:
        yield _in_mb(f"device MB: smallest step, {_format_size(step)}", step["peak_bytes"], step["predicted_bytes"])

    adapter = checks.get("adapter", {})
    for form in ("bf16", "nf4"):
        if form in adapter:
            yield _in_mb(f"device MB: adapter on {form}", adapter[form]["peak_bytes"], adapter[form]["predicted_bytes"])

    for mode in checks.get("rungs", {}).get("rungs", ()):
        if mode["cause"] or mode["pinning_refusal"]:
            continue
        subject = f"{mode['rung']} mode, {mode['optimizer']}"
        if mode["least_bytes"] is not None:
            yield _in_mb(f"device MB: {subject}", mode["least_bytes"], mode["predicted_bytes"])
        yield _in_mb(f"host MB: {subject}", mode["host_bytes"], mode["predicted_host_bytes"])


def _in_mb(label: str, measured_bytes: int | None, predicted_bytes: int) -> _Row:
    return label, None if measured_bytes is None else measured_bytes / 1e6, predicted_bytes / 1e6


def _format_size(figures: Mapping[str, Any]) -> str:
    return f"{figures['parameters'] / 1e6:,.0f} M parameters"
