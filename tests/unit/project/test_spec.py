"""Spin proves the models of the voting in `spec/`, and refutes them when one rule is removed."""

import pytest

from tests.lab.spec import spin
from tests.lab.spec.variants import VARIANTS, Variant
from tests.long import LONG


@LONG
@pytest.mark.skipif(spin.find_version() is None, reason=spin.MISSING)
@pytest.mark.parametrize("variant", VARIANTS, ids=lambda variant: variant.name)
def test_variant_gets_its_expected_verdict(variant: Variant) -> None:
    search = variant.search()

    assert search.violated == variant.violates, "\n".join(search.counterexample)
