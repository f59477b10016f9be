"""Computes epsilon with Google's dp-accounting, as a reference that is independent of Opacus."""

import pytest

from peers.privacy.account import Charge


def reference_epsilon(*charges: Charge, delta: float) -> float:
    """Return the epsilon of these steps by Renyi differential privacy."""
    dp = pytest.importorskip("dp_accounting", reason="dp-accounting needs dm-tree, which has no build for Python 3.15")
    accountant = dp.rdp.RdpAccountant()
    for charge in charges:
        one_step = dp.PoissonSampledDpEvent(charge.sample_rate, dp.GaussianDpEvent(charge.noise_multiplier))
        accountant.compose(dp.SelfComposedDpEvent(one_step, charge.steps))
    return accountant.get_epsilon(delta)
