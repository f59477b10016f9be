"""A newcomer measures its link again before it accepts a rate that is too low to join."""

from typing import Any

import pytest

from swarm.net.link_trial import LinkRates
from swarm.node.lifecycle import preflight
from tests.async_tests import in_real_time


@pytest.mark.parametrize(
    ("first_bps", "second_bps", "expected_bps", "expected_trials"),
    [
        pytest.param(1.5e6, 900e6, 900e6, 2, id="a stall"),
        pytest.param(1.5e6, 1e6, 1.5e6, 2, id="a slow link, of which the better trial counts"),
        pytest.param(15e6, 900e6, 15e6, 1, id="fast enough at once"),
    ],
)
@in_real_time
async def test_brief_stall_is_not_mistaken_for_a_slow_link(
    monkeypatch: pytest.MonkeyPatch, first_bps: float, second_bps: float, expected_bps: float, expected_trials: int
) -> None:
    upload_rates_bps = iter([first_bps, second_bps])
    trials: list[LinkRates] = []

    async def try_link(*args: Any) -> LinkRates:
        trials.append(LinkRates(up_bps=next(upload_rates_bps), down_bps=1e9))
        return trials[-1]

    monkeypatch.setattr(preflight, "try_link", try_link)

    rates = await preflight._measure_link(caller=None, peers=["node"])

    assert rates.up_bps == expected_bps
    assert len(trials) == expected_trials
