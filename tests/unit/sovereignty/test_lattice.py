"""Whatever is made from several data sets is never less restricted than any of them.

`a.join(b)` gives the restrictions on something made from data with the restrictions `a` and `b`. They form a lattice.
"""

from dataclasses import fields, replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.sandbox.levels import LEVELS
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions, join_all, restrictions_of
from swarm.sovereignty.policy import Dataset
from swarm.sovereignty.uses import Privacy, Use

COUNTRY_SETS = st.frozensets(st.sampled_from(("DE", "FR", "JP")))
RESTRICTIONS = st.builds(
    Restrictions,
    label=st.sampled_from(Label),
    residency=st.none() | COUNTRY_SETS,
    uses=st.frozensets(st.sampled_from(Use)),
    licences=st.frozensets(st.sampled_from(("CC0-1.0", "GPL-2.0"))),
    isolation=st.sampled_from(LEVELS),
    privacy=st.frozensets(st.sampled_from((Privacy.DP, Privacy.SECAGG, Privacy.ENCLAVE))),
    votes=st.booleans(),
)
DATASETS = st.builds(
    Dataset,
    name=st.just("d"),
    files=st.just(("*.txt",)),
    label=st.sampled_from(Label),
    residency=st.sampled_from(("DE", "FR")),
    licence=st.sampled_from(("CC0-1.0", "GPL-2.0")),
    language=st.just("de"),
    uses=st.sampled_from(((Use.SHARED_BASE,), (Use.EVALUATION,), tuple(Use))),
    privacy=st.sampled_from(Privacy),
    votes=st.booleans(),
)


def is_as_strict(restrictions: Restrictions, other: Restrictions) -> bool:
    """Return whether `restrictions` allow nothing that `other` forbids. This is the order of the lattice."""
    return restrictions.join(other) == restrictions


@given(RESTRICTIONS, RESTRICTIONS, RESTRICTIONS)
def test_join_is_associative_commutative_and_idempotent(a: Restrictions, b: Restrictions, c: Restrictions) -> None:
    assert a.join(b).join(c) == a.join(b.join(c))
    assert a.join(b) == b.join(a)
    assert a.join(a) == a
    assert a.join(Restrictions()) == a, "open data without conditions binds nothing"


@given(RESTRICTIONS, RESTRICTIONS, RESTRICTIONS)
def test_join_is_monotone_and_the_least_upper_bound(a: Restrictions, b: Restrictions, c: Restrictions) -> None:
    assert is_as_strict(a.join(b), a)
    if is_as_strict(a, b):
        assert is_as_strict(a.join(c), b.join(c))
    if is_as_strict(a, b) and is_as_strict(b, a):
        assert a == b
    if is_as_strict(c, a) and is_as_strict(c, b):
        assert is_as_strict(c, a.join(b))


@given(RESTRICTIONS, RESTRICTIONS)
def test_an_output_allows_nothing_that_an_input_forbids(a: Restrictions, b: Restrictions) -> None:
    joined = a.join(b)

    for source in (a, b):
        for country in ("DE", "FR", "JP", "US"):
            if joined.may_be_used_in(country):
                assert source.may_be_used_in(country)
        if joined.votes:
            assert source.votes
        assert joined.uses <= source.uses
        assert joined.licences >= source.licences
        assert joined.privacy >= source.privacy
        assert joined.label.tightness >= source.label.tightness
        assert LEVELS.index(joined.isolation) >= LEVELS.index(source.isolation)


LOOSEST_VALUES = {
    "label": Label.OPEN,
    "residency": None,
    "uses": frozenset(Use),
    "licences": frozenset(),
    "isolation": "none",
    "privacy": frozenset(),
    "votes": True,
}


@pytest.mark.parametrize("name", [field.name for field in fields(Restrictions)])
def test_loosening_any_single_part_is_seen(name: str) -> None:
    strict = Restrictions(
        label=Label.PRIVATE,
        residency=frozenset({"DE"}),
        uses=frozenset({Use.EVALUATION}),
        licences=frozenset({"GPL-2.0"}),
        isolation="confined",
        privacy=frozenset({Privacy.DP}),
        votes=False,
    )

    loosened = replace(strict, **{name: LOOSEST_VALUES[name]})

    assert is_as_strict(strict, loosened)
    assert not is_as_strict(loosened, strict)


@given(st.lists(DATASETS, min_size=1, max_size=4), st.sampled_from(LEVELS))
def test_derived_data_is_restricted_by_each_of_its_data_sets(datasets: list[Dataset], isolation: str) -> None:
    joined = join_all(restrictions_of(dataset, isolation) for dataset in datasets)

    assert joined.isolation == isolation
    for dataset in datasets:
        assert is_as_strict(joined, restrictions_of(dataset, isolation))
        if dataset.label in (Label.SOVEREIGN, Label.PRIVATE):
            assert not joined.may_be_used_in("US")
            assert joined.residency is not None
            assert joined.residency <= {dataset.residency}

        # A vote on the model's quality reveals a little about the data on which it was scored.
        needs_protection = dataset.privacy is not Privacy.LICENCE
        forbids_votes = dataset.label is Label.PRIVATE and not dataset.votes
        if needs_protection or forbids_votes:
            assert not joined.votes


def test_data_with_two_different_residencies_may_be_used_nowhere() -> None:
    german = Restrictions(label=Label.SOVEREIGN, residency=frozenset({"DE"}))
    french = Restrictions(label=Label.SOVEREIGN, residency=frozenset({"FR"}))

    joined = german.join(french)

    assert not joined.may_be_used_in("DE")
    assert not joined.may_be_used_in("FR")
