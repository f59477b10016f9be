"""Validation of charters: each test changes a valid charter, which has three members and two regions.

A charter's `needs` names the oldest release that can take part, and must be raised to use newer features.
"""

import math

import pytest
from msgspec.structs import replace

from swarm.charter.data_rules import MAX_CORPORA, MAX_LICENCES
from swarm.charter.manifest import (
    AdamW,
    Admission,
    Charter,
    Corpus,
    Data,
    Genesis,
    Member,
    Nesterov,
    Quorum,
    RateDecay,
    Recipe,
    Region,
    SecureSum,
    Training,
    Weights,
)
from swarm.charter.rules import MAX_CONFIG_BYTES, check_charter
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId
from swarm.versioning import serialization
from tests.unit.charter.samples import ADA, BO, PEERS, STRANGER, charter

CHARTER = charter()
SECURE = replace(CHARTER, admission=Admission(kind="member"), aggregation=SecureSum())


def change(original: Charter, table: str, **fields: object) -> Charter:
    """Return a charter in which some fields of one table are replaced."""
    return replace(original, **{table: replace(getattr(original, table), **fields)})


def assert_refused(invalid: Charter, cause: str) -> None:
    with pytest.raises(CharterError, match=cause) as caught:
        check_charter(invalid)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("mode", ["diloco", "gradient"])
@pytest.mark.parametrize("outer", [Nesterov(), AdamW()], ids=["nesterov", "adamw"])
def test_the_sample_is_consistent_in_both_modes_with_either_outer_step(mode: str, outer: Nesterov | AdamW) -> None:
    check_charter(change(replace(CHARTER, outer=outer), "training", mode=mode))


@pytest.mark.parametrize(
    ("table", "field", "value"),
    [
        ("run", "name", ""),
        ("run", "name", "x" * 65),
        ("run", "name", "red \x1b[31m"),
        ("run", "name", " padded"),
        ("run", "created", -1),
        ("run", "expires", 10**12),
        ("model", "parameters", 0),
        ("model", "parameters", 10**13),
        ("model", "schema_digest", "A" * 64),
        ("model", "state_digest", "ab"),
        ("model", "config_json", "[1]"),
        ("model", "config_json", "{"),
        pytest.param("model", "config_json", '{"a": ' + "[" * 100_000, id="deeply nested config"),
        pytest.param("model", "config_json", '{"a": "' + "x" * MAX_CONFIG_BYTES + '"}', id="huge config"),
        ("training", "inner_steps", 0),
        ("training", "batch_size", 0),
        ("training", "sequence_length", 10**9),
        ("training", "inner_lr", 0.0),
        ("training", "inner_lr", math.nan),
        ("training", "inner_weight_decay", math.inf),
        ("training", "inner_weight_decay", -0.0),
        ("outer", "lr", -1.0),
        ("outer", "momentum", 1.0),
        ("reduce", "block_elements", 0),
        ("reduce", "chunk_elements", 1000),
        ("reduce", "chunk_elements", 2**30),
        ("reduce", "min_contributors", 0),
        ("weights", "cap_percent", 0),
        ("weights", "cap_percent", 101),
        ("weights", "cap_percent", 33),
        ("deadlines", "floor_s", 0.0),
        ("deadlines", "floor_s", 61.0),
        ("deadlines", "ceiling_s", math.inf),
        ("deadlines", "mad_factor", -1.0),
        ("founders", "keys", ()),
        ("founders", "threshold", 0),
        ("founders", "threshold", 4),
        ("genesis", "peers", ()),
    ],
)
def test_a_value_out_of_range_is_refused_by_its_name(table: str, field: str, value: object) -> None:
    assert_refused(change(CHARTER, table, **{field: value}), f"{table}.{field}")


@pytest.mark.parametrize(("field", "value"), [("beta1", 1.0), ("beta2", -0.1), ("eps", 0.0), ("weight_decay", 11.0)])
def test_adamw_values_have_limits(field: str, value: float) -> None:
    assert_refused(replace(CHARTER, outer=AdamW(**{field: value})), f"outer.{field}")


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("beta1", 1.0),
        ("beta2", -0.1),
        ("max_grad_norm", math.nan),
        ("warmup_steps", -1),
    ],
)
def test_recipes_have_limits(field: str, value: float) -> None:
    training = Training(recipe=Recipe(**{field: value}))

    assert_refused(replace(CHARTER, training=training, needs="0.3"), f"training.recipe.{field}")


LARGE_MODEL = change(replace(CHARTER, needs="0.5"), "model", parameters=64 * CHARTER.reduce.chunk_elements)
FOUR_FRAGMENTS = change(LARGE_MODEL, "training", fragments=4, inner_steps=10)
"""A model of 64 chunks, of which each round averages a quarter."""


def test_each_fragment_needs_sixteen_chunks_and_one_step() -> None:
    check_charter(FOUR_FRAGMENTS)

    too_few_chunks = "training.fragments = 5 needs 80 chunks, and the model has 64 of .*: take fewer fragments"
    assert_refused(change(FOUR_FRAGMENTS, "training", fragments=5), too_few_chunks)
    assert_refused(change(FOUR_FRAGMENTS, "reduce", chunk_elements=0), "reduce.chunk_elements")
    assert_refused(change(FOUR_FRAGMENTS, "training", inner_steps=3), "training.fragments")


def test_fragments_need_diloco_and_a_release_that_has_them() -> None:
    assert_refused(change(FOUR_FRAGMENTS, "training", mode="gradient"), "is for mode diloco")
    assert_refused(replace(FOUR_FRAGMENTS, needs=""), 'add needs = "0.5"')
    assert_refused(replace(FOUR_FRAGMENTS, aggregation=SecureSum()), 'add needs = "0.10"')


def test_training_during_a_round_needs_diloco() -> None:
    without_waiting = change(LARGE_MODEL, "training", waits=False)
    in_gradient_mode = change(replace(without_waiting, outer=AdamW()), "training", mode="gradient")

    check_charter(without_waiting)
    assert_refused(in_gradient_mode, "is for mode diloco")


def test_training_during_a_secure_sum_needs_release_0_11() -> None:
    masked = replace(change(LARGE_MODEL, "training", waits=False), aggregation=SecureSum())
    masked = change(masked, "weights", policy="uniform")

    assert_refused(replace(masked, needs="0.10"), 'add needs = "0.11"')
    check_charter(replace(masked, needs="0.11"))


@pytest.mark.parametrize(("field", "value"), [("from_round", 2**41), ("rounds", 0)])
def test_decays_have_limits(field: str, value: int) -> None:
    assert_refused(replace(CHARTER, lr_decay=RateDecay(**{field: value}), needs="0.3"), f"lr_decay.{field}")


def test_a_recipe_needs_release_0_3_and_an_inner_optimizer() -> None:
    with_recipe = replace(CHARTER, training=Training(recipe=Recipe(warmup_steps=3)), needs="0.3")

    check_charter(with_recipe)
    assert_refused(replace(with_recipe, needs=""), 'needs = "0.3"')
    assert_refused(change(with_recipe, "training", mode="gradient"), "has no inner optimizer")


def test_a_run_ends_after_it_begins() -> None:
    assert_refused(change(CHARTER, "run", expires=CHARTER.run.created), "not after")


def test_the_caps_on_the_three_members_weights_must_reach_100_per_cent() -> None:
    check_charter(replace(CHARTER, weights=Weights(cap_percent=34)))
    assert_refused(replace(CHARTER, weights=Weights(cap_percent=33)), "below 100 %")


def test_all_volunteers_of_an_open_run_count_as_one_more_member() -> None:
    open_run = replace(CHARTER, admission=Admission(kind="open"))
    only_volunteers = replace(open_run, members=())

    check_charter(replace(open_run, weights=Weights(cap_percent=25)))
    assert_refused(replace(open_run, weights=Weights(cap_percent=24)), "below 100 %")
    check_charter(only_volunteers)
    assert_refused(replace(only_volunteers, weights=Weights(cap_percent=99)), "below 100 %")


def test_a_run_without_members_is_refused_unless_open() -> None:
    assert_refused(replace(CHARTER, members=()), "below 100 %")


def member(name: str, key: str) -> Member:
    return Member(name=name, key=PeerId(key))


@pytest.mark.parametrize(
    ("members", "cause"),
    [
        ([member("Ada", ADA.peer_id), member("Ada", BO.peer_id)], "member name"),
        ([member("Ada", ADA.peer_id), member("ADA", BO.peer_id)], "member name"),
        ([member("Ada", ADA.peer_id), member("Bo", ADA.peer_id)], "member key"),
        ([member("Open", ADA.peer_id)], "no member may be called"),  # that is the volunteers' name
        ([member("Ada", "12D3KooWnonsense")], "members.key"),
        ([member("Ada", ADA.peer_id + "\n")], "members.key"),
        ([member("Ada", PEERS[0].peer_id)], "runs no peer"),
    ],
)
def test_members_are_distinct_and_have_real_keys(members: list[Member], cause: str) -> None:
    assert_refused(replace(CHARTER, members=tuple(members)), cause)


def test_founders_are_distinct() -> None:
    keys = CHARTER.founders.keys

    assert_refused(change(CHARTER, "founders", keys=(*keys, keys[0])), "founder key")


def test_peer_may_appear_only_once_among_the_first_voters() -> None:
    peer = PEERS[0].peer_id

    assert_refused(replace(CHARTER, genesis=Genesis(peers=(peer, peer))), "genesis peer")
    assert_refused(replace(CHARTER, genesis=Genesis(peers=(peer,), witnesses=(peer,))), "genesis peer")
    check_charter(replace(CHARTER, genesis=Genesis(peers=(peer,), witnesses=(STRANGER.peer_id,))))


def region(name: str, *countries: str) -> Region:
    return Region(name=name, jurisdictions=countries)


@pytest.mark.parametrize(
    ("regions", "cause"),
    [
        ([], "regions: 0"),
        ([region("eu")], "jurisdictions of region eu"),
        ([region("eu", "DE"), region("asia", "JP", "DE")], "jurisdiction DE"),
        ([region("eu", "DE"), region("eu", "JP")], "region name"),
        ([region("eu", "de")], "two-letter"),
        ([region("eu", "DEU")], "two-letter"),
        ([region("eu", "DE\n")], "two-letter"),
        ([region("e\x00u", "DE")], "control characters"),
    ],
)
def test_regions_have_distinct_names_and_countries(regions: list[Region], cause: str) -> None:
    assert_refused(replace(CHARTER, regions=tuple(regions)), cause)


@pytest.mark.parametrize("min_contributors", [1, 2])
def test_sum_of_fewer_than_three_crosses_a_border_only_if_masked_or_allowed(min_contributors: int) -> None:
    small_sums = change(CHARTER, "reduce", min_contributors=min_contributors, single_update_may_cross=False)

    assert_refused(small_sums, f"min_contributors is {min_contributors}, and over several regions")
    assert_refused(replace(small_sums, aggregation=SecureSum()), "over several regions")
    assert small_sums.reduce.min_members == 3, "peers would insist on three even if the charter were not checked"

    check_charter(replace(small_sums, regions=CHARTER.regions[:1]))
    check_charter(change(small_sums, "reduce", single_update_may_cross=True))
    check_charter(change(small_sums, "reduce", min_contributors=3))
    check_charter(replace(small_sums, aggregation=SecureSum(across_regions=True)))


def test_one_level_over_several_regions_needs_single_update_may_cross() -> None:
    """With two levels, updates are first summed within their regions. With one, they go abroad as they are."""
    one_level = change(CHARTER, "reduce", levels=1, min_contributors=3, single_update_may_cross=False)

    assert_refused(one_level, "set levels to 2")
    check_charter(replace(one_level, regions=CHARTER.regions[:1]))
    check_charter(change(one_level, "reduce", single_update_may_cross=True))


def test_secure_sums_take_three_members_of_which_volunteers_may_be_one() -> None:
    two_members = replace(SECURE, members=CHARTER.members[:2])

    check_charter(SECURE)
    check_charter(replace(two_members, admission=Admission(kind="mixed")))
    assert_refused(two_members, "hides nothing: it takes 3")


def test_secure_sums_take_uniform_weights_and_a_majority() -> None:
    without_majority = replace(SECURE, admission=Admission(kind="open"), quorum=Quorum(kind="available"))

    assert_refused(replace(SECURE, weights=Weights(policy="tokens")), "do not fit into 16 bits")
    assert_refused(without_majority, 'quorum.kind "majority"')


def test_secure_sum_of_one_level_must_be_masked_across_regions() -> None:
    one_level = change(SECURE, "reduce", levels=1)

    assert_refused(one_level, "set aggregation.across_regions")
    check_charter(change(one_level, "aggregation", across_regions=True))


@pytest.mark.parametrize(
    ("licences", "cause"),
    [
        (("",), "1 to 64 characters"),
        (("CC0\n",), "control characters"),
        (("CC0-1.0", "CC0-1.0"), "licence CC0-1.0 occurs 2 times"),
        (tuple(f"l{number}" for number in range(MAX_LICENCES + 1)), "257 entries"),
    ],
)
def test_licences_of_data_are_names_and_each_is_named_once(licences: tuple[str, ...], cause: str) -> None:
    check_charter(replace(CHARTER, data=Data(licences=("CC0-1.0", "GPL-2.0"))))
    assert_refused(replace(CHARTER, data=Data(licences=licences)), cause)


LAWS = Corpus(name="laws", digest="c" * 64, bytes=10, tokens=5, licences=("CC0-1.0",))
WITH_CORPUS = replace(
    change(CHARTER, "model", tokenizer_digest="e" * 64), data=Data(corpora=(LAWS,)), needs=serialization.CURRENT_RELEASE
)


def test_a_corpus_needs_the_models_tokenizer() -> None:
    check_charter(WITH_CORPUS)
    assert_refused(replace(WITH_CORPUS, model=CHARTER.model), "does not say of which tokenizer")


@pytest.mark.parametrize(
    ("corpora", "cause"),
    [
        ((replace(LAWS, name=""),), "1 to 64 characters"),
        ((replace(LAWS, digest="C" * 64),), "lowercase hexadecimal"),
        ((replace(LAWS, bytes=0),), "data.corpora.bytes"),
        ((replace(LAWS, licences=()),), "corpus laws has no licence"),
        ((replace(LAWS, licences=tuple(f"licence-{n}" for n in range(20))),), "too many licences"),
        ((LAWS, replace(LAWS, digest="d" * 64)), "corpus name laws occurs 2 times"),
        ((LAWS, replace(LAWS, name="more")), "corpus digest"),
        (tuple(replace(LAWS, name=f"l{n}", digest=f"{n:064x}") for n in range(MAX_CORPORA + 1)), "65 entries"),
    ],
)
def test_corpora_have_names_and_digests_of_their_own_and_a_licence(corpora: tuple[Corpus, ...], cause: str) -> None:
    assert_refused(replace(WITH_CORPUS, data=Data(corpora=corpora)), cause)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("bits", 1),
        ("bits", 15),
        ("block_elements", 48),
        ("block_elements", 2**17),
        ("initial_rms", 0.0),
        ("initial_rms", math.nan),
        ("floor_rms", 0.0),
        ("floor_rms", 1.0),
        ("kappa", 0.5),
        ("kappa", math.inf),
    ],
)
def test_numbers_of_secure_sums_are_in_range(field: str, value: float) -> None:
    assert_refused(change(SECURE, "aggregation", **{field: value}), field)


def test_the_floor_of_ranges_needs_0_12_and_cannot_be_negative() -> None:
    assert_refused(change(SECURE, "aggregation", floor_steps=10), "0.12")
    assert_refused(change(replace(SECURE, needs="0.12"), "aggregation", floor_steps=-1), "floor_steps")


@pytest.mark.parametrize(
    ("mode", "lr", "momentum"),
    [("gradient", 1.0, 0.9), ("diloco", 0.7, 0.9), ("diloco", 1.0, 0)],
    ids=["gradient mode", "rate below 1", "no momentum"],
)
def test_an_adaptive_schedule_needs_something_to_adapt(mode: str, lr: float, momentum: float) -> None:
    adaptive = replace(CHARTER, outer=Nesterov(lr=lr, momentum=momentum, schedule="adaptive"), needs="0.10")

    assert_refused(change(adaptive, "training", mode=mode), "outer.schedule")


def test_bfloat16_cannot_hold_a_very_high_momentum() -> None:
    outer = Nesterov(momentum=0.999, state_dtype="bfloat16")

    assert_refused(replace(CHARTER, outer=outer, needs="0.10"), "outer.momentum")
