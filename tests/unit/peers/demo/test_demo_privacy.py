"""The demo under a privacy tier: how text is divided, how ledgers and events are read, and the report page."""

import tomllib
from pathlib import Path

import msgspec
import pytest

from peers.demo.members import prepare_data
from peers.demo.peer import count_masked_frames, summarize_privacy
from peers.demo.report import write_report
from peers.demo.result import MaskedWire, PeerPrivacy, PrivacyOfRun, Spending
from peers.demo.settings import PilotTier, Settings
from peers.demo.text.folder import read_folder
from swarm import events
from swarm.errors import PolicyError
from swarm.net import wire
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Kind
from swarm.vector.grid import Grid
from tests.long import LONG
from tests.unit.peers.demo.sample_result import ASIA, EU, LATE, SEA, document, make_result, read_page_text
from tests.unit.peers.demo.sample_texts import write_region_texts

SPENT = Spending(
    unit="document",
    epsilon=2.345,
    delta=1e-6,
    budget=8.0,
    noise_multiplier=0.8,
    max_grad_norm=1.5,
    steps=1250,
    accountant="RDP",
)
GRID = Grid(1000, 600)


@pytest.mark.parametrize("tier", [None, "dp", "secagg"])
def test_every_byte_has_one_member_whose_policy_demands_the_tier(tier: PilotTier | None, tmp_path: Path) -> None:
    data = write_region_texts(tmp_path / "data")
    settings = Settings(rounds=2, out=tmp_path / "out", seed=0, data=data, privacy=tier)
    settings.out.mkdir()
    pilot_data = prepare_data(settings, lambda _: None)
    corpus = read_folder(data, tmp_path / "again").corpus
    assert len(pilot_data.members) == 3 * (3 if tier == "secagg" else 1)
    for region in pilot_data.regions:
        (language,) = region.jurisdictions
        shares = [(each.data / f"{language}.txt").read_bytes() for each in pilot_data.members if each.region == region]
        assert all(shares)
        assert b"".join(shares) == corpus.train[language].read_bytes()
    for member in pilot_data.members:
        policy = tomllib.loads((member.data / "policy.toml").read_text())
        assert {each["privacy"] for each in policy["dataset"]} == {tier or "licence"}
        assert ("dp" in policy) == (tier == "dp")


def test_text_that_demands_another_tier_is_refused(tmp_path: Path) -> None:
    policy = write_region_texts(tmp_path / "data") / "eu" / "policy.toml"
    table = "[dp]\nepsilon = 1.0\nnoise_multiplier = 1.0\nmax_grad_norm = 1.0\n"
    policy.write_text(policy.read_text() + f'privacy = "dp"\n{table}')
    settings = Settings(rounds=2, out=tmp_path, seed=0, data=tmp_path / "data", privacy="secagg")
    with pytest.raises(PolicyError, match="region eu needs dp and secagg"):
        prepare_data(settings, lambda _: None)


def test_events_give_the_privacy_spent_and_the_round_it_ran_out() -> None:
    def told(epsilon: float, steps: int) -> events.PrivacySpent:
        return events.PrivacySpent(
            round=1,
            unit="document",
            epsilon=epsilon,
            delta=1e-6,
            budget=8.0,
            noise_multiplier=0.8,
            max_grad_norm=1.5,
            steps=steps,
            accountant="RDP",
        )

    policy = events.PolicyInForce(policy="ab", label="open", uses=("shared-base",), privacy=("dp",), datasets=1)
    ended = events.PrivacyBudgetSpent(round=7, epsilon=2.345, budget=8.0)
    found = summarize_privacy("eu", [policy, told(1.0, 10), told(2.345, 1250), ended])
    assert found == PeerPrivacy(member="eu", protections=("dp",), spent=SPENT, ended_in_round=7)
    plain = msgspec.structs.replace(policy, privacy=())
    assert summarize_privacy("eu", [plain]) == PeerPrivacy(member="eu", protections=("licence",))


def test_ledger_summary_counts_unmasked_and_cross_region_parts(tmp_path: Path) -> None:
    regions = {EU: "eu", ASIA: "asia", SEA: "asia"}
    paths = {peer: tmp_path / f"{peer}.jsonl" for peer in (EU, ASIA)}
    masked = [wire.encode(wire.Part(chunk, memoryview(bytes(2 * GRID.length(chunk))))) for chunk in range(2)]
    plain = wire.encode(wire.Part(0, memoryview(bytes(GRID.length(0)))))
    with Ledger(paths[EU], lambda: 0.0) as ledger:
        for frame in masked:
            ledger.record(EU, Kind.UPDATE, frame, "update/1")
        ledger.record(EU, Kind.MASK, b"x" * 80, "protocol")
    with Ledger(paths[ASIA], lambda: 0.0) as ledger:
        ledger.record(SEA, Kind.UPDATE, plain, "update/1")
        ledger.record(EU, Kind.UPDATE, masked[0], "update/1")
        ledger.record(EU, Kind.RESULT, masked[0], "aggregate/3")
    with paths[ASIA].open("ab") as file:
        file.write(b'{"n":3,"torn')
    circles = {"eu": (1, 1), "asia": (2, 0)}
    ended = events.SecureSumEnded(round=1, attempt=1, code="too_late", reason="", is_spent=False)
    assert count_masked_frames(paths, regions, GRID, circles, [ended, ended]) == MaskedWire(
        masked_parts=3,
        masked_bytes=2 * len(masked[0]) + len(masked[1]),
        other_parts=1,
        parts_abroad=1,
        self_masks=1,
        circles=circles,
        ended={"too_late": 2},
    )


def test_a_regions_sum_counts_as_a_part_where_all_regions_mask_together(tmp_path: Path) -> None:
    paths = {EU: tmp_path / "ledger.jsonl"}
    regions = {EU: "eu", ASIA: "asia"}
    with Ledger(paths[EU], lambda: 0.0) as ledger:
        for element_bytes in (2, 2, 1):
            frame = wire.Sum(0, b"\1", memoryview(bytes(element_bytes * GRID.length(0))))
            ledger.record(ASIA, Kind.SUM, wire.encode(frame), "aggregate/3")
    across = count_masked_frames(paths, regions, GRID, {}, (), (Kind.UPDATE, Kind.SUM))
    assert (across.masked_parts, across.other_parts, across.parts_abroad) == (2, 1, 3)
    assert count_masked_frames(paths, regions, GRID, {}, ()).parts_abroad == 0


def with_privacy(tier: str, spent: Spending | None, masked: MaskedWire | None = None) -> dict[str, object]:
    result = make_result()
    scores = {
        language: msgspec.structs.replace(each, clear=each.shared - 0.5)
        for language, each in result.bits_per_byte.items()
    }
    peers = {
        peer: PeerPrivacy(
            member=f"member of {region}",
            protections=(tier,) if peer != ASIA else ("licence",),
            spent=spent if peer != ASIA else None,
            ended_in_round=9 if peer == LATE and spent is not None else None,
        )
        for peer, region in result.regions.items()
    }
    privacy = PrivacyOfRun(tier=tier, peers=peers, masked=masked)
    return document(msgspec.structs.replace(result, bits_per_byte=scores, privacy=privacy))


@LONG
def test_the_page_shows_tier_and_epsilon_of_every_peer(tmp_path: Path) -> None:
    text = read_page_text(write_report(with_privacy("dp", SPENT), tmp_path))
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
    assert text.count("2.345") == 4, "one figure per peer that has spent, and the most of them"


@LONG
def test_the_page_shows_what_masked_sums_put_on_the_wire(tmp_path: Path) -> None:
    masked = MaskedWire(
        masked_parts=72_000,
        masked_bytes=1,
        other_parts=4321,
        parts_abroad=0,
        self_masks=54,
        circles={"eu": (3, 3, 0)},
        ended={"too_late": 2},
    )
    text = read_page_text(write_report(with_privacy("secagg", None, masked), tmp_path))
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


def test_user_supplied_text_is_trained_on_as_bytes(tmp_path: Path) -> None:
    terms = Settings(rounds=2, out=tmp_path, seed=0, data=tmp_path).setup
    assert (terms.batch_size, terms.sequence_length, terms.inner_lr) == (4, 256, 2e-3)
    assert (terms.members_per_region, terms.masks_across_regions, terms.dp) == (1, True, None)


@pytest.mark.parametrize("tier", [None, "dp", "secagg"])
def test_only_open_text_without_a_tier_gives_all_regions_a_vocabulary(tier: PilotTier | None, tmp_path: Path) -> None:
    assert bool(Settings(rounds=2, out=tmp_path, seed=0, privacy=tier).setup.vocabulary) == (tier is None)
    assert not Settings(rounds=2, out=tmp_path, seed=0, privacy=tier, data=tmp_path).setup.vocabulary
