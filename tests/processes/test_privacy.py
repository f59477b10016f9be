"""Tests mixed privacy levels among real peers: all use secure sums, and one also uses differential privacy.

That peer's budget runs out, and the others continue without it. The tests share one fleet, which is slow to start.
"""

import json
import signal
from collections.abc import Iterator
from pathlib import Path
from urllib.request import urlopen

import msgspec
import pytest
from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, SelfComposedDpEvent
from dp_accounting.rdp import RdpAccountant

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
from tests.processes.commands import LIMIT_S, RunningCommand, wait_for
from tests.processes.conftest import Bootstrap, Fleet
from tests.processes.credentials import TRAINING, Credentials

AFFORDED_STEPS = 3 * TRAINING.inner_steps
NOISE = 1.0
CHUNK_ELEMENTS = 4096
BO_TIER = ("secagg",)


def four_members(folder: Path) -> Credentials:
    """A run of masked sums in one region, with dee as a fourth member."""
    credentials = Credentials(folder, chunk_elements=CHUNK_ELEMENTS)
    credentials.members["dee"] = Identity.generate()
    founding = credentials.charter
    credentials.charter = msgspec.structs.replace(
        founding,
        reduce=msgspec.structs.replace(founding.reduce, min_contributors=3),
        aggregation=manifest.SecureSum(block_elements=512),
        # No peer is left out for starting slowly, and none trains (and spends) before the others are there.
        deadlines=manifest.Deadlines(floor_s=LIMIT_S / 2, ceiling_s=LIMIT_S),
        quorum=manifest.Quorum(island=False),
        regions=(manifest.Region(name="world", jurisdictions=("DE", "JP")),),
        members=tuple(manifest.Member(name=name, key=key.peer_id) for name, key in credentials.members.items()),
        genesis=msgspec.structs.replace(
            founding.genesis, peers=tuple(credentials.peers[name].peer_id for name in credentials.members)
        ),
    )
    credentials.run_id = run_id(credentials.charter)
    credentials.sign(credentials.charter, credentials.charter_path)
    return credentials


def demand(credentials: Credentials, name: str, privacy: str, table: str = "") -> Path:
    """Makes a member's policy demand a protection; returns the path of its text."""
    policy = credentials.of(name).data / "policy.toml"
    policy.write_text(policy.read_text() + f'privacy = "{privacy}"\n{table}')
    return policy.parent / "text.txt"


@pytest.fixture(scope="module")
def sampling_rate(credentials_of_four: Credentials) -> float:
    """Return the sampling rate for ada's text, and write a policy whose budget allows exactly `AFFORDED_STEPS`."""
    text = credentials_of_four.of("ada").data / "text.txt"
    rate = sample_rate(len(find_examples([text], "sequence", TRAINING.sequence_length)), TRAINING.batch_size)
    delta = credentials_of_four.charter.privacy.delta
    least, too_much = (epsilon_of([Charge(NOISE, rate, AFFORDED_STEPS + more)], delta) for more in (0, 1))
    budget = (least + too_much) / 2
    demand(
        credentials_of_four, "ada", "dp", f"[dp]\nepsilon = {budget}\nnoise_multiplier = {NOISE}\nmax_grad_norm = 1.0\n"
    )
    return rate


@pytest.fixture(scope="module")
def credentials_of_four(tmp_path_factory: pytest.TempPathFactory) -> Credentials:
    return four_members(tmp_path_factory.mktemp("papers"))


@pytest.fixture(scope="module")
def mixed(
    credentials_of_four: Credentials, sampling_rate: float, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[Fleet, Bootstrap]]:
    """Four peers, two rounds after ada's budget was spent."""
    assert sampling_rate < 1
    demand(credentials_of_four, "bo", BO_TIER[0])
    bootstrap = Bootstrap(credentials_of_four, tmp_path_factory.mktemp("bootstrap"))
    fleet = Fleet(credentials_of_four, bootstrap, tmp_path_factory.mktemp("crew"), stand_ins=("bo", "cy", "dee"))
    try:
        fleet.start_all()
        ended = fleet["ada"].wait_for(events.PrivacyBudgetSpent)
        assert isinstance(ended, events.PrivacyBudgetSpent)
        for name in credentials_of_four.members:
            fleet[name].wait_for_round(ended.round + 1)
        yield fleet, bootstrap
    finally:
        fleet.end()
        bootstrap.kill()


def test_epsilon_matches_dp_accounting_for_the_steps_taken(
    mixed: tuple[Fleet, Bootstrap], sampling_rate: float
) -> None:
    fleet, _ = mixed
    last = fleet["ada"].events_of(events.PrivacySpent)[-1]
    theirs = RdpAccountant()
    step = PoissonSampledDpEvent(sampling_rate, GaussianDpEvent(NOISE))
    theirs.compose(SelfComposedDpEvent(step, AFFORDED_STEPS))
    assert last.steps == AFFORDED_STEPS
    assert last.epsilon == pytest.approx(theirs.get_epsilon(fleet.credentials.charter.privacy.delta), rel=0.01)
    for name, protections in (("ada", ("dp",)), ("bo", BO_TIER), ("cy", ("licence",))):
        happened = [
            each for kind in (events.PolicyInForce, events.PrivacySpent) for each in fleet[name].events_of(kind)
        ]
        found = summarize_privacy(name, happened)
        assert found.protections == protections
        assert (found.spent is not None and found.spent.epsilon == last.epsilon) == (name == "ada")


def test_spent_budget_is_reported_and_stops_updates_while_the_others_continue(mixed: tuple[Fleet, Bootstrap]) -> None:
    fleet, _ = mixed
    ada = fleet["ada"]
    cy = fleet["cy"]
    ended = ada.events_of(events.PrivacyBudgetSpent)[-1]
    assert "the privacy budget is spent" in ada.stderr + ada.stdout
    sent_in = {int(line["permit"].partition("/")[2]) for line in ada.ledger() if line["kind"] == "update"}
    assert sent_in
    assert max(sent_in) < ended.round
    after = [event for event in cy.events_of(events.RoundCommitted) if event.round >= ended.round]
    assert len(after) >= 2
    assert all(ada.id in event.peers and ada.id not in event.contributors for event in after)
    assert all(len(event.contributors) == 3 for event in after)
    assert "privacy_budget_spent" in {event.code for event in ada.events_of(events.UpdateDenied)}


def test_bases_are_equal_and_no_update_goes_in_the_clear(mixed: tuple[Fleet, Bootstrap]) -> None:
    fleet, _ = mixed
    peers = [fleet[name] for name in fleet.credentials.members]
    digests: dict[int, set[str]] = {}
    for peer in peers:
        for event in peer.events_of(events.RoundCommitted):
            digests.setdefault(event.round, set()).add(event.state_digest)
    assert digests
    assert all(len(found) == 1 for found in digests.values())
    ledgers = {peer.id: peer.state / "ledger.jsonl" for peer in peers}
    regions = dict.fromkeys(ledgers, "world")
    seen = count_masked_frames(
        ledgers, regions, Grid(fleet.credentials.charter.model.parameters, CHUNK_ELEMENTS), {}, ()
    )
    assert seen.masked_parts
    assert seen.self_masks
    assert (seen.other_parts, seen.parts_abroad) == (0, 0)
    assert not any(read_totals(path).get("sum") for path in ledgers.values()), "one region: nothing but masked parts"


def test_dashboard_shows_the_epsilon_spent(mixed: tuple[Fleet, Bootstrap], tmp_path: Path) -> None:
    fleet, bootstrap = mixed
    key, passport = observer(fleet.credentials, tmp_path)
    watching = RunningCommand(
        *("dashboard", bootstrap.start(), "--port", 0, "--json", "--identity", key, "--passport", passport)
    )
    try:
        wait_for("the dashboard", lambda: "\n" in watching.stdout or not watching.is_running)
        assert watching.is_running, watching.stderr
        url = json.loads(watching.stdout)["url"]
        wait_for("four peers and an epsilon", lambda: len(told := spent_by_peer(url)) == 4 and any(told.values()))
        last = fleet["ada"].events_of(events.PrivacySpent)[-1]
        assert spent_by_peer(url) == {
            fleet[name].id: last.epsilon if name == "ada" else None for name in fleet.credentials.members
        }
    finally:
        watching.end(signal.SIGINT)


def observer(credentials: Credentials, folder: Path) -> tuple[Path, Path]:
    """Key and passport of an observer."""
    identity = Identity.generate()
    charter = credentials.charter
    issued = passports.issue(
        credentials.members["cy"], charter, identity.peer_id, "JP", charter.run.expires, unix_s(), "observer"
    )
    identity.save(folder / "observer.key")
    write_document(folder / "observer.passport", passports.encode(issued), PassportError)
    return folder / "observer.key", folder / "observer.passport"


def spent_by_peer(url: str) -> dict[str, float | None]:
    """Epsilon of every peer, as the dashboard shows it."""
    with urlopen(f"{url}view", timeout=LIMIT_S) as answer:
        return {row["peer"]: row["epsilon"] for row in json.load(answer)["peers"]}
