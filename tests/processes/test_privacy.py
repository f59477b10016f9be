"""Tests mixed privacy levels among real peers: all use secure sums, and ada also uses differential privacy.

A secure sum hides each update under a mask. Ada's privacy budget runs out after three rounds, and the others continue
without her updates. The tests share one fleet, which is slow to start.
"""

import json
import signal
from collections.abc import Iterator
from pathlib import Path
from urllib.request import urlopen

import pytest
from msgspec.structs import replace

from peers.demo.peer import count_masked_frames, summarize_privacy
from peers.privacy.account import Charge, epsilon_of
from peers.privacy.examples import find_examples, sample_rate
from swarm import events
from swarm.charter import manifest
from swarm.charter import passport as passports
from swarm.charter.documents import write_document
from swarm.charter.signing import run_id
from swarm.clock import unix_s
from swarm.errors import PassportError
from swarm.identity.key import Identity
from swarm.sovereignty.ledger import read_totals
from swarm.vector.grid import Grid
from tests.processes.commands import LIMIT_S, RunningCommand, assert_same_states, digests_by_round, wait_for
from tests.processes.conftest import Bootstrap, Fleet
from tests.processes.credentials import EVALUATION_TABLE, TRAINING, Credentials
from tests.reference_accountant import reference_epsilon
from tests.unit.peers.training.scored_data import make_questions, write_json_lines

AFFORDED_STEPS = 3 * TRAINING.inner_steps
NOISE_MULTIPLIER = 1.0
CHUNK_ELEMENTS = 4096


@pytest.fixture(scope="module")
def credentials(tmp_path_factory: pytest.TempPathFactory) -> Credentials:
    """A run with secure sums in one region. It has dee as a fourth member, because a secure sum needs three updates."""
    credentials = Credentials(tmp_path_factory.mktemp("credentials"), chunk_elements=CHUNK_ELEMENTS)
    credentials.members["dee"] = Identity.generate()
    usual = credentials.charter
    credentials.charter = replace(
        usual,
        reduce=replace(usual.reduce, min_contributors=3),
        aggregation=manifest.SecureSum(block_elements=512),
        # No peer is left out for starting slowly, and none trains (and spends) before the others are there.
        deadlines=manifest.Deadlines(floor_s=LIMIT_S / 2, ceiling_s=LIMIT_S),
        quorum=manifest.Quorum(island=False),
        regions=(manifest.Region(name="world", jurisdictions=("DE", "JP")),),
        members=tuple(manifest.Member(name=name, key=key.peer_id) for name, key in credentials.members.items()),
        genesis=replace(usual.genesis, peers=tuple(credentials.peers[name].peer_id for name in credentials.members)),
    )
    credentials.run_id = run_id(credentials.charter)
    credentials.sign(credentials.charter, credentials.charter_path)
    return credentials


@pytest.fixture(scope="module")
def sampling_rate(credentials: Credentials) -> float:
    """The chance that one of ada's sequences is drawn into a batch."""
    text = credentials.of("ada").data / "text.txt"
    examples = find_examples([text], "sequence", TRAINING.sequence_length)
    rate = sample_rate(len(examples), TRAINING.batch_size)
    assert rate < 1
    return rate


def budget_for(steps: int, sampling_rate: float, delta: float) -> float:
    """Return an epsilon that is enough for this many steps, but not for one more."""
    needed = epsilon_of([Charge(NOISE_MULTIPLIER, sampling_rate, steps)], delta)
    needed_for_one_more = epsilon_of([Charge(NOISE_MULTIPLIER, sampling_rate, steps + 1)], delta)
    return (needed + needed_for_one_more) / 2


def append_to_policy(credentials: Credentials, name: str, lines: str) -> None:
    policy = credentials.of(name).data / "policy.toml"
    policy.write_text(policy.read_text() + lines)


@pytest.fixture(scope="module")
def fleet(
    credentials: Credentials, bootstrap: Bootstrap, sampling_rate: float, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Fleet]:
    """The four peers, two rounds after ada's budget was spent."""
    budget = budget_for(AFFORDED_STEPS, sampling_rate, credentials.charter.privacy.delta)
    dp_table = f"[dp]\nepsilon = {budget}\nnoise_multiplier = {NOISE_MULTIPLIER}\nmax_grad_norm = 1.0\n"
    append_to_policy(credentials, "ada", f'privacy = "dp"\n{dp_table}{EVALUATION_TABLE}')
    held = credentials.of("ada").data / "held"
    write_json_lines(held / "notes.jsonl", [{"text": f"note {number}"} for number in range(4)])
    exam = write_json_lines(held / "exam.jsonl", make_questions(4))
    append_to_policy(credentials, "bo", 'privacy = "secagg"\n')

    fleet = Fleet(credentials, bootstrap, tmp_path_factory.mktemp("fleet"), stand_ins=("bo", "cy", "dee"))
    try:
        fleet.start("ada", "--exam", exam)
        fleet.start_all()
        budget_spent = fleet["ada"].wait_for(events.PrivacyBudgetSpent)
        for peer in fleet.peers.values():
            peer.wait_for_round(budget_spent.round + 1)
        yield fleet
    finally:
        fleet.end()


def test_private_trainer_scores_only_its_evaluation_data(fleet: Fleet) -> None:
    scores = fleet["ada"].events_of(events.BaseScored)

    assert {(score.kind, score.dataset) for score in scores} == {("loss", "law"), ("exam", "law")}


def test_epsilon_matches_dp_accounting_for_the_steps_taken(fleet: Fleet, sampling_rate: float) -> None:
    """Google's library dp_accounting is the independent reference."""
    charge = Charge(noise_multiplier=NOISE_MULTIPLIER, sample_rate=sampling_rate, steps=AFFORDED_STEPS)
    expected_epsilon = reference_epsilon(charge, delta=fleet.credentials.charter.privacy.delta)

    spent = fleet["ada"].events_of(events.PrivacySpent)[-1]

    assert spent.steps == AFFORDED_STEPS
    assert spent.epsilon == pytest.approx(expected_epsilon, rel=0.01)


@pytest.mark.parametrize(("name", "protection"), [("ada", "dp"), ("bo", "secagg"), ("cy", "licence")])
def test_privacy_summary_names_each_peers_protection(fleet: Fleet, name: str, protection: str) -> None:
    peer = fleet[name]
    spendings = peer.events_of(events.PrivacySpent)

    summary = summarize_privacy(name, [*peer.events_of(events.PolicyInForce), *spendings])

    assert summary.protections == (protection,)
    if protection == "dp":
        assert summary.spent is not None
        assert summary.spent.epsilon == spendings[-1].epsilon
    else:
        assert summary.spent is None


def test_spent_budget_is_reported_and_stops_updates_while_the_others_continue(fleet: Fleet) -> None:
    ada = fleet["ada"]
    spent_round = ada.events_of(events.PrivacyBudgetSpent)[-1].round
    assert "the privacy budget is spent" in ada.output
    assert "privacy_budget_spent" in {event.code for event in ada.events_of(events.UpdateDenied)}

    # Her ledger has no update since then. The name of an update's permit has its round after the slash.
    update_permits = [entry["permit"] for entry in ada.ledger() if entry["kind"] == "update"]
    assert update_permits
    assert max(int(permit.partition("/")[2]) for permit in update_permits) < spent_round

    # She stays in the rounds, which count the updates of the three others.
    later_rounds = [event for event in fleet["cy"].events_of(events.RoundCommitted) if event.round >= spent_round]
    assert len(later_rounds) >= 2
    for event in later_rounds:
        assert ada.id in event.peers
        assert ada.id not in event.contributors
        assert len(event.contributors) == 3


def test_all_peers_hold_the_same_states(fleet: Fleet) -> None:
    assert digests_by_round(*fleet.peers.values())
    assert_same_states(*fleet.peers.values())


def test_no_update_leaves_a_peer_without_a_mask(fleet: Fleet) -> None:
    ledgers = {peer.id: peer.state / "ledger.jsonl" for peer in fleet.peers.values()}
    regions = dict.fromkeys(ledgers, "world")
    grid = Grid(fleet.credentials.charter.model.parameters, CHUNK_ELEMENTS)

    frames = count_masked_frames(ledgers, regions, grid, {}, ())

    assert frames.masked_parts
    assert frames.self_masks
    assert frames.other_parts == 0
    assert frames.parts_abroad == 0
    for ledger in ledgers.values():
        assert not read_totals(ledger).get("sum"), "sums travel only between regions, and this run has one"


def observer_options(credentials: Credentials, folder: Path) -> tuple[object, ...]:
    """Write the key and passport of an observer, and return the options that name them."""
    identity = Identity.generate()
    identity.save(folder / "observer.key")
    charter = credentials.charter
    passport = passports.issue(
        credentials.members["cy"], charter, identity.peer_id, "JP", charter.run.expires, unix_s(), "observer"
    )
    write_document(folder / "observer.passport", passports.encode(passport), PassportError)
    return ("--identity", folder / "observer.key", "--passport", folder / "observer.passport")


def epsilon_by_peer(dashboard_url: str) -> dict[str, float | None]:
    with urlopen(f"{dashboard_url}view", timeout=LIMIT_S) as answer:
        return {row["peer"]: row["epsilon"] for row in json.load(answer)["peers"]}


def shows_four_peers_and_an_epsilon(dashboard_url: str) -> bool:
    epsilons = epsilon_by_peer(dashboard_url)
    return len(epsilons) == 4 and any(epsilons.values())


def test_dashboard_shows_the_epsilon_spent(fleet: Fleet, tmp_path: Path) -> None:
    expected: dict[str, float | None] = {peer.id: None for peer in fleet.peers.values()}
    expected[fleet["ada"].id] = fleet["ada"].events_of(events.PrivacySpent)[-1].epsilon
    options = observer_options(fleet.credentials, tmp_path)

    dashboard = RunningCommand("dashboard", fleet.bootstrap.start(), "--port", 0, "--json", *options)
    try:
        wait_for("the dashboard", lambda: "\n" in dashboard.stdout or not dashboard.is_running)
        assert dashboard.is_running, dashboard.stderr
        url = json.loads(dashboard.stdout)["url"]
        wait_for("four peers and an epsilon", lambda: shows_four_peers_and_an_epsilon(url))

        assert epsilon_by_peer(url) == expected
    finally:
        dashboard.end(signal.SIGINT)
