"""Five acceptance cases of data governance, run through the real policy, gate, ledger and export.

A policy is checked twice: `check_dispatch` decides whether work on the data may begin at all, and the gate decides
whether each update may leave the peer. The sixth case, the withdrawal of a data set, is in test_withdrawal.py.
"""

import asyncio
import dataclasses
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from peers.demo.text.regions import REGIONS, write_region_folder
from peers.demo.text.store import Corpus
from swarm.charter.manifest import Charter, Training
from swarm.errors import PolicyError
from swarm.sovereignty.auditing.export import check_export
from swarm.sovereignty.dispatch import WorkRequest, check_dispatch
from swarm.sovereignty.entry import Tier
from swarm.sovereignty.files.labelling import files_for, label_folder
from swarm.sovereignty.heads import OwnHeads
from swarm.sovereignty.lattice import Restrictions, join_all, restrictions_of
from swarm.sovereignty.permit import Denied, Permit
from swarm.sovereignty.policy import read_policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Use
from tests.charters import consortium_charter
from tests.command_line import tapestry
from tests.governing import change_charter
from tests.simulated.acceptance.gated_peer import (
    FOREIGN_PEER,
    NOW_S,
    OWN_KEY,
    SAME_REGION_PEER,
    GatedPeer,
    RecordingStream,
    dataset_table,
    open_gated_peer,
    write_data_folder,
)

CHARTER = consortium_charter(3)


def code_of(verdict: Permit | Denied | None) -> str:
    return verdict.code if isinstance(verdict, Denied) else "allowed"


def check_training(peer: GatedPeer, *, country: str, charter: Charter = CHARTER) -> Denied | None:
    """Ask whether the peer's data may train the Shared Base on a machine in this country."""
    return check_dispatch(peer.policy, WorkRequest(Use.SHARED_BASE, country, charter))


# --- 1: open data is allowed ------------------------------------------------------------------------------------------


def test_allowed_open_data_request(tmp_path: Path) -> None:
    data = write_data_folder(tmp_path / "data", dataset_table())
    stream = RecordingStream(SAME_REGION_PEER)

    with open_gated_peer(data, tmp_path / "state") as peer:
        assert check_training(peer, country="FR") is None
        permit = peer.ask_to_send_at_home()
        assert isinstance(permit, Permit)
        asyncio.run(peer.send_part(stream, permit))

        # The ledger has the frame's size, and the decision with the policy that allowed it.
        (frame,) = stream.sent
        assert peer.sent_bytes == len(frame)
        (decision,) = peer.decisions()
        assert decision.verdict == "permit"
        assert decision.round == 1
        assert decision.code == Reason.ALLOWED
        assert decision.policy == read_policy(data / "policy.toml").digest


# --- 2: data is refused for another purpose than its own --------------------------------------------------------------


@pytest.fixture
def evaluation_data(tmp_path: Path) -> Path:
    """A data folder that may be used only for evaluation."""
    return write_data_folder(tmp_path / "data", dataset_table(uses='["evaluation"]'))


def test_files_for_another_purpose_are_not_selected(evaluation_data: Path) -> None:
    files = label_folder(evaluation_data, read_policy(evaluation_data / "policy.toml"))

    with pytest.raises(PolicyError, match=r"not for shared-base \[purpose_mismatch\]") as error:
        files_for(files, Use.SHARED_BASE)

    assert error.value.code == Reason.PURPOSE_MISMATCH


def test_peer_does_not_start_on_data_for_another_purpose(
    evaluation_data: Path, tmp_path: Path, unused_invite: str
) -> None:
    state = tmp_path / "state"

    message = tapestry("peer", "--join", unused_invite, "--data", evaluation_data, "--state", state, code=1)

    assert "[purpose_mismatch]" in message
    assert message.count("\n") == 1
    assert not state.exists()


def test_dispatch_and_gate_deny_a_purpose_mismatch(evaluation_data: Path, tmp_path: Path) -> None:
    with open_gated_peer(evaluation_data, tmp_path / "state") as peer:
        assert code_of(check_training(peer, country="DE")) == "purpose_mismatch"
        assert check_dispatch(peer.policy, WorkRequest(Use.EVALUATION, "DE")) is None
        assert code_of(peer.ask_to_send_at_home()) == "purpose_mismatch"

        (decision,) = peer.decisions()
        assert decision.verdict == "denied"
        assert decision.code == Reason.PURPOSE_MISMATCH
        assert decision.policy == read_policy(evaluation_data / "policy.toml").digest
        assert peer.sent_bytes == 0


# --- 3: sovereign data stays at home ----------------------------------------------------------------------------------


@pytest.fixture
def sovereign_peer(tmp_path: Path) -> Iterator[GatedPeer]:
    """A peer whose data must stay in Germany, in a run that would let single updates cross borders."""
    data = write_data_folder(tmp_path / "data", dataset_table(label="sovereign"))
    with open_gated_peer(data, tmp_path / "state", min_contributors=1) as peer:
        yield peer


def test_sovereign_data_is_trained_on_only_at_home(sovereign_peer: GatedPeer) -> None:
    assert check_training(sovereign_peer, country="DE") is None

    denial = check_training(sovereign_peer, country="FR")
    assert isinstance(denial, Denied)
    assert denial.code == "outside_residency"
    assert denial.policy


def test_sovereign_data_is_refused_for_a_run_that_shares_gradients(sovereign_peer: GatedPeer) -> None:
    charter = change_charter(CHARTER, training=Training(mode="gradient"))

    assert code_of(check_training(sovereign_peer, country="DE", charter=charter)) == "needs_open_data"


def test_single_update_of_sovereign_data_stays_in_its_region(sovereign_peer: GatedPeer) -> None:
    permit_for_home = sovereign_peer.ask_to_send_at_home()
    assert isinstance(permit_for_home, Permit)

    assert code_of(sovereign_peer.ask_to_send_abroad()) == "label_forbids_crossing"
    with pytest.raises(AssertionError):
        asyncio.run(sovereign_peer.send_part(RecordingStream(FOREIGN_PEER), permit_for_home))

    codes = [decision.code for decision in sovereign_peer.decisions()]
    assert codes == [Reason.ALLOWED, Reason.LABEL_FORBIDS_CROSSING]
    assert sovereign_peer.sent_bytes == 0


# --- 4: derived data keeps its restrictions ---------------------------------------------------------------------------


@pytest.fixture
def restricted_data(tmp_path: Path) -> Path:
    """A data folder with open letters and sovereign court files, which requires a sandbox and differential privacy."""
    court_files = dataset_table(
        name="court files", files='["court/*.txt"]', label="sovereign", licence="DL-DE-BY-2.0", privacy="dp"
    )
    return write_data_folder(
        tmp_path / "data",
        'isolation = "namespaces"',
        dataset_table(),
        court_files,
        "[dp]\nepsilon = 3.0\nnoise_multiplier = 1.0\nmax_grad_norm = 1.0\n",
        texts={"letters/one.txt": "Guten Tag", "court/one.txt": "Urteil"},
    )


@pytest.fixture
def derived_corpus(tmp_path: Path) -> Corpus:
    """The text of `restricted_data`, as the demo holds it before it writes a data folder for one of its regions."""
    text = tmp_path / "text.txt"
    text.write_text("Guten Tag\nUrteil\n")
    licences = {"de": "as stated", "fr": "as stated"}
    return Corpus("folder", train={"de": text, "fr": text}, held_out={}, notes=(), licences=licences)


def restrictions_of_files(folder: Path) -> list[Restrictions]:
    rules = read_policy(folder / "policy.toml")
    return [restrictions_of(file.dataset, rules.isolation) for file in label_folder(folder, rules)]


def with_single_licences(restrictions: Restrictions) -> Restrictions:
    """Split combined licences, such as "A AND B", so that they can be compared with those of the sources."""
    licences = set[str]()
    for combined in restrictions.licences:
        licences.update(combined.split(" AND "))
    return dataclasses.replace(restrictions, licences=frozenset(licences))


def test_restriction_preserving_transformation(restricted_data: Path, derived_corpus: Corpus, tmp_path: Path) -> None:
    source_policy = read_policy(restricted_data / "policy.toml")
    sources = restrictions_of_files(restricted_data)
    derived = tmp_path / "derived"

    write_region_folder(derived_corpus, REGIONS[0], derived, join_all(sources), source_policy.dp)

    derived_policy = read_policy(derived / "policy.toml")
    assert derived_policy.dp == source_policy.dp
    assert derived_policy.isolation == "namespaces"
    outputs = [with_single_licences(restrictions) for restrictions in restrictions_of_files(derived)]
    assert outputs
    for output in outputs:
        for source in sources:
            assert output.join(source) == output, "the source has a restriction that the output lacks"


def test_sovereign_data_of_two_countries_cannot_be_mixed(
    restricted_data: Path, derived_corpus: Corpus, tmp_path: Path
) -> None:
    french_data = write_data_folder(tmp_path / "fr", dataset_table(name="archives", residency="FR", label="sovereign"))
    both = join_all(restrictions_of_files(restricted_data) + restrictions_of_files(french_data))
    privacy = read_policy(restricted_data / "policy.toml").dp

    with pytest.raises(PolicyError, match="nowhere"):
        write_region_folder(derived_corpus, REGIONS[0], tmp_path / "mixed", both, privacy)


# --- 5: an export shows each reader only its own tier -----------------------------------------------------------------


@pytest.fixture
def audited_peer(tmp_path: Path) -> Iterator[GatedPeer]:
    """A peer that has sent one update from two data sets, was denied another, and has signed its ledger's head."""
    data = write_data_folder(
        tmp_path / "data",
        dataset_table(name="secret letters"),
        dataset_table(name="sermons", files='["sermons/*.txt"]', licence="CC-BY-4.0"),
        texts={"letters/one.txt": "Lieber Otto", "sermons/one.txt": "Amen"},
    )
    with open_gated_peer(data, tmp_path / "state") as peer:
        permit = peer.ask_to_send_at_home()
        assert isinstance(permit, Permit)
        asyncio.run(peer.send_part(RecordingStream(SAME_REGION_PEER), permit))
        assert isinstance(peer.ask_to_send_abroad(round_number=2), Denied)

        run_id = "c" * 64
        heads = OwnHeads(peer.state, OWN_KEY, run_id, peer.ledger)
        assert asyncio.run(heads.sign(1, NOW_S)) is not None
        yield peer


def read_files(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir() if path.is_file()}


def test_visibility_filtered_audit_export(audited_peer: GatedPeer, tmp_path: Path) -> None:
    state_before = read_files(audited_peer.state)
    ledgers = {tier: tmp_path / f"{tier}.jsonl" for tier in Tier}
    artefacts = {tier: tmp_path / f"{tier}-artefacts.jsonl" for tier in Tier}

    for tier in Tier:
        options = ["--out", ledgers[tier], "--tier", tier, "--artefacts", artefacts[tier]]
        tapestry("audit", "export", audited_peer.state, *options)

    # All exports verify against one signed head, and exporting changes nothing.
    checks = [check_export(path, OWN_KEY.peer_id) for path in ledgers.values()]
    assert not any(check.faults for check in checks)
    assert len({check.root for check in checks}) == 1
    assert read_files(audited_peer.state) == state_before

    # Each tier sees its own details, and those of the more public tiers.
    def tiers_that_see(text: str) -> set[Tier]:
        return {tier for tier in Tier if text in ledgers[tier].read_text() + artefacts[tier].read_text()}

    for text in ("secret letters", "sermons"):
        assert tiers_that_see(text) == {Tier.PRIVATE}, text
    for text in ("CC-BY-4.0", SAME_REGION_PEER, "single_update_would_cross", audited_peer.policy.digest):
        assert tiers_that_see(text) == {Tier.PRIVATE, Tier.CONSORTIUM}, text
    for text in ("shared-base", "dataset", '"decision"'):
        assert tiers_that_see(text) == {Tier.PRIVATE, Tier.CONSORTIUM, Tier.PUBLIC}, text

    # All tiers know the two data sets by the same ids.
    def data_set_ids(tier: Tier) -> list[str]:
        first_session = json.loads(artefacts[tier].read_text().splitlines()[0])
        return [artefact["artifact_id"] for artefact in first_session["artefacts"]]

    assert data_set_ids(Tier.PUBLIC) == data_set_ids(Tier.CONSORTIUM) == data_set_ids(Tier.PRIVATE)
    assert len(set(data_set_ids(Tier.PUBLIC))) == 2
