"""`tapestry bench blocks`: smaller blocks cost bytes and save error, most of all where there are outliers.

Each block of int8 values has a scale of two bytes. The benchmark tries Gaussian values, and Student's t with outliers.
"""

import pytest

from benchmarks.quantise import blocks
from tests.unit.benchmarks.tables import render


def test_every_size_is_measured_on_both_vectors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "BLOCK_ELEMENTS", {"int8": (64, 4096)})
    megabytes = 2

    document = blocks.run(megabytes, lambda line: None)

    small, large = document.gaussian.results
    assert small.bytes_per_element == pytest.approx(1 + 2 / 64, rel=1e-4)
    assert large.bytes_per_element == pytest.approx(1 + 2 / 4096, rel=1e-4)
    assert small.rms_error == pytest.approx(0.00596, rel=0.02)
    assert large.rms_error == pytest.approx(0.00866, rel=0.02)

    small_with_outliers, large_with_outliers = document.student_t3.results
    assert large_with_outliers.rms_error / small_with_outliers.rms_error > 2 * large.rms_error / small.rms_error

    table = render(blocks.table(document), width=100)
    assert "int8 4096" in table
    assert all(len(line) <= 100 for line in table.splitlines())
