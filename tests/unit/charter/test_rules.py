"""Validation of charters: each test breaks one rule and expects a refusal."""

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


def _refused(payload: Charter, cause: str) -> None:
    with pytest.raises(CharterError, match=cause) as caught:
        check_charter(payload)
    assert "\n" not in str(caught.value)


def test_the_sample_is_consistent_in_both_modes_with_either_outer_step() -> None:
    for mode in ("diloco", "gradient"):
        for outer in (Nesterov(), AdamW()):
            base = charter()
            check_charter(replace(base, training=replace(base.training, mode=mode), outer=outer))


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
        ("model", "config_json", '{"a": ' + "[" * 100_000),
        ("model", "config_json", '{"a": "' + "x" * MAX_CONFIG_BYTES + '"}'),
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
    base = charter()
    _refused(replace(base, **{table: replace(getattr(base, table), **{field: value})}), f"{table}.{field}")


@pytest.mark.parametrize(("field", "value"), [("beta1", 1.0), ("beta2", -0.1), ("eps", 0.0), ("weight_decay", 11.0)])
def test_adamw_values_have_limits(field: str, value: float) -> None:
    _refused(replace(charter(), outer=replace(AdamW(), **{field: value})), f"outer.{field}")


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
    training = Training(recipe=replace(Recipe(), **{field: value}))
    _refused(replace(charter(), training=training, needs="0.3"), f"training.recipe.{field}")


def test_fragments_need_diloco_and_sixteen_chunks_and_one_step_each() -> None:
    made = charter()
    made = replace(made, model=replace(made.model, parameters=64 * made.reduce.chunk_elements), needs="0.5")

    def in_parts(count: int, steps: int = 10, **more: object) -> Charter:
        return replace(made, training=replace(made.training, fragments=count, inner_steps=steps), **more)

    check_charter(in_parts(4))
    check_charter(replace(made, training=replace(made.training, waits=False)))
    _refused(in_parts(5), "training.fragments = 5 needs 80 chunks, and the model has 64 of .*: take fewer fragments")
    _refused(in_parts(4, reduce=replace(made.reduce, chunk_elements=0)), "reduce.chunk_elements")
    _refused(in_parts(4, steps=3), "training.fragments")
    _refused(in_parts(4, aggregation=SecureSum()), 'add needs = "0.10"')
    _refused(replace(made, training=replace(made.training, waits=False), aggregation=SecureSum()), "for plain means")
    _refused(replace(made, training=replace(made.training, mode="gradient", fragments=4)), "is for mode diloco")
    gradient = replace(made.training, mode="gradient", waits=False)
    _refused(replace(made, training=gradient, outer=AdamW()), "is for plain means of mode diloco")
    _refused(replace(in_parts(4), needs=""), 'add needs = "0.5"')


def test_decays_have_limits() -> None:
    for field, value in (("from_round", 2**41), ("rounds", 0)):
        _refused(replace(charter(), lr_decay=replace(RateDecay(), **{field: value}), needs="0.3"), f"lr_decay.{field}")


def test_a_recipe_needs_release_0_3_and_an_inner_optimizer() -> None:
    training = Training(recipe=Recipe(warmup_steps=3))
    _refused(replace(charter(), training=training), 'needs = "0.3"')
    check_charter(replace(charter(), training=training, needs="0.3"))
    _refused(replace(charter(), training=replace(training, mode="gradient"), needs="0.3"), "has no inner optimizer")


def test_a_run_ends_after_it_begins() -> None:
    base = charter()
    _refused(replace(base, run=replace(base.run, expires=base.run.created)), "not after")


def test_members_times_cap_below_one_is_refused() -> None:
    base = charter()
    check_charter(replace(base, weights=Weights(cap_percent=34)))
    _refused(replace(base, weights=Weights(cap_percent=33)), "below 100 %")


def test_all_volunteers_of_an_open_run_are_one_member() -> None:
    base = replace(charter(), admission=Admission(kind="open"))
    check_charter(replace(base, weights=Weights(cap_percent=25)))
    _refused(replace(base, weights=Weights(cap_percent=24)), "below 100 %")
    check_charter(replace(base, members=()))
    _refused(replace(base, members=(), weights=Weights(cap_percent=99)), "below 100 %")


def test_a_run_without_members_is_refused_unless_open() -> None:
    _refused(replace(charter(), members=()), "below 100 %")


@pytest.mark.parametrize(
    ("members", "cause"),
    [
        ((("Ada", ADA.peer_id), ("Ada", BO.peer_id)), "member name"),
        ((("Ada", ADA.peer_id), ("ADA", BO.peer_id)), "member name"),
        ((("Ada", ADA.peer_id), ("Bo", ADA.peer_id)), "member key"),
        ((("Open", ADA.peer_id),), "no member may be called"),
        ((("Ada", PeerId("12D3KooWnonsense")),), "members.key"),
        ((("Ada", PeerId(ADA.peer_id + "\n")),), "members.key"),
        ((("Ada", PEERS[0].peer_id),), "runs no peer"),
    ],
)
def test_members_are_distinct_and_have_real_keys(members: tuple[tuple[str, PeerId], ...], cause: str) -> None:
    _refused(replace(charter(), members=tuple(Member(name=name, key=key) for name, key in members)), cause)


def test_founders_are_distinct() -> None:
    base = charter()
    keys = (*base.founders.keys, base.founders.keys[0])
    _refused(replace(base, founders=replace(base.founders, keys=keys)), "founder key")


def test_peer_may_appear_only_once_among_the_genesis_voters() -> None:
    peer = PEERS[0].peer_id
    _refused(replace(charter(), genesis=Genesis(peers=(peer, peer))), "genesis peer")
    _refused(replace(charter(), genesis=Genesis(peers=(peer,), witnesses=(peer,))), "genesis peer")
    check_charter(replace(charter(), genesis=Genesis(peers=(peer,), witnesses=(STRANGER.peer_id,))))


@pytest.mark.parametrize(
    ("regions", "cause"),
    [
        ((), "regions: 0"),
        ((("eu", ()),), "jurisdictions of region eu"),
        ((("eu", ("DE",)), ("asia", ("JP", "DE"))), "jurisdiction DE"),
        ((("eu", ("DE",)), ("eu", ("JP",))), "region name"),
        ((("eu", ("de",)),), "two-letter"),
        ((("eu", ("DEU",)),), "two-letter"),
        ((("eu", ("DE\n",)),), "two-letter"),
        ((("e\x00u", ("DE",)),), "control characters"),
    ],
)
def test_jurisdiction_belongs_to_only_one_region(regions: tuple[tuple[str, tuple[str, ...]], ...], cause: str) -> None:
    _refused(
        replace(charter(), regions=tuple(Region(name=name, jurisdictions=codes) for name, codes in regions)),
        cause,
    )


@pytest.mark.parametrize("least", [1, 2])
def test_sum_of_fewer_than_three_crosses_a_border_only_if_masked_or_allowed(least: int) -> None:
    made = charter()
    few = replace(made, reduce=replace(made.reduce, min_contributors=least, single_update_may_cross=False))
    assert few.reduce.min_members == 3, "whatever a charter says that nobody checked"
    _refused(few, f"min_contributors is {least}, and over several regions")
    check_charter(replace(few, regions=few.regions[:1]))
    check_charter(replace(few, reduce=replace(few.reduce, single_update_may_cross=True)))
    check_charter(replace(few, reduce=replace(few.reduce, min_contributors=3)))
    masked = _secure(SecureSum(across_regions=True))
    check_charter(replace(masked, reduce=few.reduce))
    _refused(replace(_secure(SecureSum()), reduce=few.reduce), "over several regions")


def test_one_level_over_several_regions_needs_single_update_may_cross() -> None:
    flat = replace(charter().reduce, levels=1, min_contributors=3, single_update_may_cross=False)
    _refused(replace(charter(), reduce=flat), "set levels to 2")
    check_charter(replace(charter(), reduce=flat, regions=charter().regions[:1]))
    check_charter(replace(charter(), reduce=replace(flat, single_update_may_cross=True)))


def _secure(rule: SecureSum, members: int = 3) -> Charter:
    named = tuple(Member(name=f"m{n}", key=key.peer_id) for n, key in enumerate((ADA, BO, STRANGER)[:members]))
    return replace(charter(), members=named, admission=Admission(kind="member"), aggregation=rule)


def test_secure_sums_take_three_members_a_majority_and_uniform_weights() -> None:
    check_charter(_secure(SecureSum()))
    check_charter(replace(_secure(SecureSum(), members=2), admission=Admission(kind="mixed")))
    _refused(_secure(SecureSum(), members=2), "hides nothing: it takes 3")
    _refused(replace(_secure(SecureSum()), weights=Weights(policy="tokens")), "do not fit into 16 bits")
    open_run = replace(_secure(SecureSum()), admission=Admission(kind="open"), quorum=Quorum(kind="available"))
    _refused(open_run, 'quorum.kind "majority"')
    one_level = replace(_secure(SecureSum()), reduce=replace(charter().reduce, levels=1))
    _refused(one_level, "set aggregation.across_regions")
    check_charter(replace(one_level, aggregation=SecureSum(across_regions=True)))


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
    check_charter(replace(charter(), data=Data(licences=("CC0-1.0", "GPL-2.0"))))
    _refused(replace(charter(), data=Data(licences=licences)), cause)


LAWS = Corpus(name="laws", digest="c" * 64, bytes=10, tokens=5, licences=("CC0-1.0",))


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
    tokens = replace(charter().model, tokenizer_digest="e" * 64)
    good = replace(charter(), model=tokens, data=Data(corpora=(LAWS,)), needs=serialization.CURRENT_RELEASE)
    check_charter(good)
    _refused(replace(good, data=Data(corpora=corpora)), cause)
    _refused(replace(good, model=charter().model), "does not say of which tokenizer")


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
    _refused(_secure(replace(SecureSum(), **{field: value})), f"aggregation.{field}|{field}")


@pytest.mark.parametrize(("mode", "lr", "momentum"), [("gradient", 1.0, 0.9), ("diloco", 0.7, 0.9), ("diloco", 1.0, 0)])
def test_an_adaptive_schedule_needs_something_to_adapt(mode: str, lr: float, momentum: float) -> None:
    made = charter()
    outer = Nesterov(lr=lr, momentum=momentum, schedule="adaptive")
    _refused(replace(made, training=replace(made.training, mode=mode), outer=outer, needs="0.10"), "outer.schedule")


def test_bfloat16_cannot_hold_a_very_high_momentum() -> None:
    _refused(replace(charter(), outer=Nesterov(momentum=0.999, state_dtype="bfloat16"), needs="0.10"), "outer.momentum")
