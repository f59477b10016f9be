"""The estimated size of a frame on Ethernet, which includes the headers of each packet."""

import pytest

from swarm.sovereignty.auditing.audit import on_wire_bytes

FRAMING_BYTES = 20
"""What the transport adds once to each frame."""
PACKET_HEADER_BYTES = 66
SEGMENT_BYTES = 1448
"""The data in one full TCP packet."""


@pytest.mark.parametrize(
    ("payload_bytes", "packets"),
    [
        (1, 1),
        (SEGMENT_BYTES - FRAMING_BYTES, 1),
        (SEGMENT_BYTES - FRAMING_BYTES + 1, 2),
        (2 * SEGMENT_BYTES - FRAMING_BYTES, 2),
        (2 * SEGMENT_BYTES - FRAMING_BYTES + 1, 3),
    ],
)
def test_each_full_segment_has_one_header(payload_bytes: int, packets: int) -> None:
    assert on_wire_bytes(payload_bytes) == payload_bytes + FRAMING_BYTES + PACKET_HEADER_BYTES * packets


def test_a_long_frame_costs_under_five_per_cent() -> None:
    payload_bytes = 256 * 1024

    overhead = on_wire_bytes(payload_bytes) / payload_bytes - 1

    assert 0.045 < overhead < 0.05
