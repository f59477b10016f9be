"""The data-policy gate's rules for masked updates and for publishing the loss, each at its boundary.

A *masked* update can be read only as part of a sum with other members' updates. It may go abroad if those members
number at least three, and at least the charter's `min_contributors`.
"""

import numpy as np
import pytest

from swarm.identity.peer_id import PeerId
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.permit import Permit
from swarm.sovereignty.privacy import Budget
from swarm.vector.grid import Grid

BUDGET = Budget(unit="sequence", epsilon=1.0, delta=1e-6, noise_multiplier=1.0, max_grad_norm=1.0)


@pytest.mark.parametrize(
    ("min_contributors", "masked_among", "may_cross"),
    [(1, 0, False), (1, 1, False), (1, 2, False), (1, 3, True), (2, 2, False), (4, 3, False), (4, 4, True)],
)
def test_masked_update_crosses_a_border_only_if_enough_members_hide_it(
    min_contributors: int, masked_among: int, may_cross: bool
) -> None:
    gate = Gate(region="eu", label=Label.SOVEREIGN, min_contributors=min_contributors)
    update_N = np.linspace(-1, 1, 100, dtype=np.float32)

    verdict = gate.check_update(
        round_number=3,
        update_N=update_N,
        grid=Grid(update_N.size, 30),
        max_rms=10.0,
        recipients={PeerId("abroad"): "asia"},
        regions={"eu", "asia"},
        masked_among=masked_among,
    )

    assert isinstance(verdict, Permit) == may_cross


@pytest.mark.parametrize("label", [Label.OPEN, Label.SOVEREIGN])
def test_loss_is_not_published_under_differential_privacy(label: Label) -> None:
    assert Gate(region="eu", label=label, min_contributors=1).may_publish_loss

    private_gate = Gate(region="eu", label=label, min_contributors=1, budget=BUDGET)
    assert not private_gate.may_publish_loss
    assert not private_gate.may_export_loss
    assert not private_gate.may_report_loss_change


def test_loss_on_private_data_is_not_published() -> None:
    assert not Gate(region="eu", label=Label.PRIVATE, min_contributors=1).may_publish_loss
