"""Spin gives every variant of the models its expected verdict. A run of all variants rewrites the result file."""

from collections.abc import Iterator
from dataclasses import asdict

import pytest

from benchmarks.harness import fingerprint
from tests.lab.spec import spin
from tests.lab.spec.variants import VARIANTS, Variant
from tests.paths import RESULTS
from tests.summary import write_summary

Searches = dict[Variant, spin.Search]


@pytest.fixture(scope="module")
def searches() -> Iterator[Searches]:
    """Collect the outcome of each variant, and write the result file at the end if none is missing."""
    version = spin.find_version()
    if version is None:
        pytest.fail(spin.MISSING, pytrace=False)
    machine = fingerprint()

    collected: Searches = {}
    yield collected

    if len(collected) == len(VARIANTS):
        rows = [asdict(variant) | asdict(search) for variant, search in collected.items()]
        write_summary(RESULTS / "faults/spec.json", machine, "make lab NAME=spec", {"spin": version, "variants": rows})


@pytest.mark.parametrize("variant", VARIANTS, ids=lambda variant: variant.name)
def test_variant_gets_its_expected_verdict(variant: Variant, searches: Searches) -> None:
    search = spin.search(variant.model, [f"ATTEMPTS={variant.attempts}", *variant.switches])
    searches[variant] = search

    assert search.violated == variant.violates, "\n".join(search.counterexample)
