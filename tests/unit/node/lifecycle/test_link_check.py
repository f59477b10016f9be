"""A newcomer measures its link again before it accepts a rate that is too low to join."""

import asyncio
from typing import Any

import pytest

from swarm.net.link_trial import LinkRates
from swarm.node.lifecycle import preflight


@pytest.mark.parametrize(
    ("mbits", "believed", "trials"), [((1.5, 900), 900, 2), ((1.5, 1), 1.5, 2), ((15, 900), 15, 1)]
)
def test_brief_stall_is_not_mistaken_for_a_slow_link(
    monkeypatch: pytest.MonkeyPatch, mbits: tuple[float, ...], believed: float, trials: int
) -> None:
    left = list(mbits)

    async def try_link(*_: Any) -> LinkRates:
        return LinkRates(1e6 * left.pop(0), 1e9)

    monkeypatch.setattr(preflight, "try_link", try_link)
    assert asyncio.run(preflight._measure_link(None, ["node"])).up_bps == 1e6 * believed
    assert len(mbits) - len(left) == trials
