"""Predicted memory beside torch's memory tracker."""

import pytest

from peers.machine.needs import DRIVER_BYTES
from tests.lab.sizes.rows import ROWS, TOLERANCE, Row
from tests.lab.sizes.tracker import peak_bytes
from tests.long import LONG


@LONG
@pytest.mark.parametrize("row", ROWS, ids=lambda row: f"{row.like} on {row.devices}")
def test_the_trainers_step_takes_the_predicted_memory(row: Row) -> None:
    tracked = peak_bytes(row)
    assert row.tensor_bytes == pytest.approx(tracked, rel=TOLERANCE)
    if row.devices == 8:
        assert tracked + DRIVER_BYTES < 24e9, "8 billion parameters fit eight cards of 24 GB"
