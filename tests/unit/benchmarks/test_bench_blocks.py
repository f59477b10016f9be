"""`tapestry bench blocks`: smaller blocks cost bytes and save error, most of all where there are outliers."""

import io

import pytest
from rich.console import Console

from benchmarks.quantise import blocks


def test_every_size_is_measured_on_both_vectors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "BLOCK_ELEMENTS", {"int8": (64, 4096)})
    found = blocks.run(2, lambda line: None)
    small, large = found.gaussian.results
    assert (small.bytes_per_element, large.bytes_per_element) == pytest.approx((1 + 2 / 64, 1 + 2 / 4096), rel=1e-4)
    assert small.rms_error == pytest.approx(0.00596, rel=0.02)
    assert large.rms_error == pytest.approx(0.00866, rel=0.02)
    small_t3, large_t3 = found.student_t3.results
    assert large_t3.rms_error / small_t3.rms_error > 2 * large.rms_error / small.rms_error
    text = io.StringIO()
    Console(file=text, width=100).print(blocks.table(found))
    assert "int8 4096" in text.getvalue()
    assert all(len(line) <= 100 for line in text.getvalue().splitlines())
