"""Tests `tapestry demo --privacy TIER`: how it divides the text, sums up ledgers and events, and reports them.

A *tier* is the protection that a data policy demands. With "licence", the default, only the policy's rules apply. With
"dp", training is differentially private and spends a budget called epsilon. With "secagg" (secure aggregation), updates
are masked, so that only the sum of at least three members can be read.
"""

import hashlib
import tomllib
from pathlib import Path

import pytest
from msgspec.structs import asdict, replace

from peers.demo.members import prepare_data
from peers.demo.peer import count_masked_frames, summarize_privacy
from peers.demo.report import write_report
from peers.demo.result import MaskedWire, PeerPrivacy, PrivacyOfRun, Spending
from peers.demo.settings import PilotTier, Settings
from peers.demo.text.folder import read_folder
from swarm import events
from swarm.errors import PolicyError
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Kind
from swarm.vector.codec import make_codec
from swarm.vector.grid import Grid
from tests.unit.peers.demo.sample_result import ASIA, EU, LATE, SEA, as_json_document, make_result, read_page_text
from tests.unit.peers.demo.sample_texts import write_region_texts

SPENDING = Spending(
    unit="document",
    epsilon=2.345,
    delta=1e-6,
    budget=8.0,
    noise_multiplier=0.8,
    max_grad_norm=1.5,
    steps=1250,
    accountant="RDP",
)
DP_POLICY_EVENT = events.PolicyInForce(policy="ab", label="open", uses=("shared-base",), privacy=("dp",), datasets=1)
GRID = Grid(1000, chunk_elements=600)
"""A model of 1,000 weights in two chunks."""


@pytest.mark.parametrize(("tier", "members_per_region"), [(None, 1), ("dp", 1), ("secagg", 3)])
def test_every_byte_has_one_member_whose_policy_demands_the_tier(
    tier: PilotTier | None, members_per_region: int, tmp_path: Path
) -> None:
    data = write_region_texts(tmp_path / "data")
    whole_corpus = read_folder(data, tmp_path / "again").corpus
    settings = Settings(rounds=2, out=tmp_path / "out", seed=0, data=data, privacy=tier)
    settings.out.mkdir()

    pilot_data = prepare_data(settings, lambda _: None)

    assert len(pilot_data.members) == 3 * members_per_region
    for region in pilot_data.regions:
        (language,) = region.jurisdictions
        members = [member for member in pilot_data.members if member.region == region]
        texts = [(member.data / f"{language}.txt").read_bytes() for member in members]
        assert all(texts)
        assert b"".join(texts) == whole_corpus.train[language].read_bytes()
    for member in pilot_data.members:
        policy = tomllib.loads((member.data / "policy.toml").read_text())
        assert {dataset["privacy"] for dataset in policy["dataset"]} == {tier or "licence"}
        assert ("dp" in policy) == (tier == "dp")


def test_text_that_demands_another_tier_is_refused(tmp_path: Path) -> None:
    policy = write_region_texts(tmp_path / "data") / "eu" / "policy.toml"
    demand_for_dp = 'privacy = "dp"\n[dp]\nepsilon = 1.0\nnoise_multiplier = 1.0\nmax_grad_norm = 1.0\n'
    policy.write_text(policy.read_text() + demand_for_dp)
    settings = Settings(rounds=2, out=tmp_path, seed=0, data=tmp_path / "data", privacy="secagg")

    with pytest.raises(PolicyError, match="region eu needs dp and secagg"):
        prepare_data(settings, lambda _: None)


def test_events_give_the_latest_privacy_spent_and_the_round_it_ran_out() -> None:
    latest = events.PrivacySpent(round=1, **asdict(SPENDING))
    earlier = replace(latest, epsilon=1.0, steps=10)
    ran_out = events.PrivacyBudgetSpent(round=7, epsilon=SPENDING.epsilon, budget=SPENDING.budget)

    summary = summarize_privacy("eu", [DP_POLICY_EVENT, earlier, latest, ran_out])

    assert summary == PeerPrivacy(member="eu", protections=("dp",), spent=SPENDING, ended_in_round=7)


def test_a_policy_that_demands_nothing_has_the_tier_licence() -> None:
    summary = summarize_privacy("eu", [replace(DP_POLICY_EVENT, privacy=())])

    assert summary == PeerPrivacy(member="eu", protections=("licence",))


def make_payload(chunk: int, *, is_masked: bool) -> memoryview:
    """Return one chunk of an update. A masked chunk is recognised by its size, twice that of a plain one."""
    bytes_per_element = 2 if is_masked else 1
    return memoryview(bytes(bytes_per_element * GRID.length(chunk)))


def encode_part(chunk: int, *, is_masked: bool) -> bytes:
    return wire.encode(wire.Part(chunk, make_payload(chunk, is_masked=is_masked)))


def test_ledger_summary_counts_unmasked_and_cross_region_parts(tmp_path: Path) -> None:
    regions = {EU: "eu", ASIA: "asia", SEA: "asia"}
    ledger_paths = {EU: tmp_path / "eu.jsonl", ASIA: tmp_path / "asia.jsonl"}
    first_masked = encode_part(0, is_masked=True)
    second_masked = encode_part(1, is_masked=True)
    with Ledger(ledger_paths[EU], lambda: 0.0) as ledger:
        ledger.record(EU, Kind.UPDATE, first_masked, "update/1")
        ledger.record(EU, Kind.UPDATE, second_masked, "update/1")
        ledger.record(EU, Kind.MASK, b"x" * 80, "protocol")
    with Ledger(ledger_paths[ASIA], lambda: 0.0) as ledger:
        ledger.record(SEA, Kind.UPDATE, encode_part(0, is_masked=False), "update/1")
        ledger.record(EU, Kind.UPDATE, first_masked, "update/1")  # Only this update leaves its region.
        ledger.record(EU, Kind.RESULT, first_masked, "aggregate/3")  # Results are not counted.
    with ledger_paths[ASIA].open("ab") as file:
        file.write(b'{"n":3,"torn')  # A killed peer may leave half a line.
    members_in_each_sum = {"eu": (1, 1), "asia": (2, 0)}
    failed_sum = events.SecureSumEnded(round=1, attempt=1, code="too_late", reason="", is_spent=False)

    counts = count_masked_frames(ledger_paths, regions, GRID, members_in_each_sum, [failed_sum, failed_sum])

    assert counts == MaskedWire(
        masked_parts=3,
        masked_bytes=2 * len(first_masked) + len(second_masked),
        other_parts=1,
        parts_abroad=1,
        self_masks=1,
        circles=members_in_each_sum,
        ended={"too_late": 2},
    )


def test_a_signed_part_of_one_byte_an_element_is_told_from_a_plain_one(tmp_path: Path) -> None:
    ledger_paths = {EU: tmp_path / "ledger.jsonl"}
    digest = hashlib.sha256().digest()
    statement = wire.seal(Identity.generate(), wire.PartSent(digest.hex(), digest, 0, digest))
    masked = bytes(GRID.length(0))
    plain = bytes(make_codec("int8", 128).encoded_bytes(GRID.length(0)))
    with Ledger(ledger_paths[EU], lambda: 0.0) as ledger:
        for data in (masked, masked, plain):
            ledger.record(EU, Kind.UPDATE, wire.encode(wire.Part(0, memoryview(data), statement)), "update/1")

    counts = count_masked_frames(ledger_paths, {EU: "eu"}, GRID, group_sizes={}, failed_sums=(), element_bytes=1)

    assert (counts.masked_parts, counts.other_parts) == (2, 1)


def render_report_text(
    folder: Path, tier: str, *, spending: Spending | None = None, masked: MaskedWire | None = None
) -> str:
    """Return the report of a run whose peers but ASIA have the tier. With `spending`, LATE runs out in round 9."""
    result = make_result()
    # `clear` is the score of the same training without the tier's protection.
    scores = {language: replace(score, clear=score.shared - 0.5) for language, score in result.bits_per_byte.items()}
    peers = {
        peer: PeerPrivacy(member=f"member of {region}", protections=(tier,), spent=spending)
        for peer, region in result.regions.items()
    }
    peers[ASIA] = replace(peers[ASIA], protections=("licence",), spent=None)
    if spending is not None:
        peers[LATE] = replace(peers[LATE], ended_in_round=9)

    result = replace(result, bits_per_byte=scores, privacy=PrivacyOfRun(tier=tier, peers=peers, masked=masked))
    return read_page_text(write_report(as_json_document(result), folder))


@pytest.mark.usefixtures("blank_plots")
def test_the_page_shows_tier_and_epsilon_of_every_peer(tmp_path: Path) -> None:
    text = render_report_text(tmp_path, "dp", spending=SPENDING)

    for fact in (
        "record-level differential privacy",
        "member of east-asia",
        "licence gates and audit",
        "2.345",
        "1e-06",
        "document",
        "1,250",
        "budget spent, trains no more from round 9 on",
        "In the clear",
        "More noise",
        "of what was to be learnt",
        "2 peers of member of southeast-asia trained on the same text: together at most epsilon 4.690 at delta 2e-06",
    ):
        assert fact in text
    assert text.count("2.345") == 4, "once for each of the three private peers, and once as their maximum"


@pytest.mark.usefixtures("blank_plots")
def test_the_page_shows_what_masked_sums_put_on_the_wire(tmp_path: Path) -> None:
    masked = MaskedWire(
        masked_parts=72_000,
        masked_bytes=1,
        other_parts=4321,
        parts_abroad=0,
        self_masks=54,
        circles={"eu": (3, 3, 0)},  # These are the members in the region's sum, round by round.
        ended={"too_late": 2},
    )

    text = render_report_text(tmp_path, "secagg", masked=masked)

    for fact in (
        "masked sums",
        "72,000",
        "4,321",
        "54",
        "3 3 0",
        "2 x too_late",
        "Members in the sum of eu",
        "that of 3 members",
    ):
        assert fact in text
    assert "More noise" not in text


def test_user_supplied_text_gets_the_settings_for_training_on_bytes(tmp_path: Path) -> None:
    setup = Settings(rounds=2, out=tmp_path, seed=0, data=tmp_path).setup

    assert setup.batch_size == 4
    assert setup.sequence_length == 256
    assert setup.inner_lr == 2e-3
    assert setup.members_per_region == 1
    assert setup.masks_across_regions is True
    assert setup.dp is None


@pytest.mark.parametrize(("tier", "has_vocabulary"), [(None, True), ("dp", False), ("secagg", False)])
def test_only_open_text_without_a_tier_gives_all_regions_a_vocabulary(
    tier: PilotTier | None, has_vocabulary: bool, tmp_path: Path
) -> None:
    on_open_text = Settings(rounds=2, out=tmp_path, seed=0, privacy=tier)
    on_users_text = Settings(rounds=2, out=tmp_path, seed=0, privacy=tier, data=tmp_path)

    assert bool(on_open_text.setup.vocabulary) == has_vocabulary
    assert not on_users_text.setup.vocabulary
