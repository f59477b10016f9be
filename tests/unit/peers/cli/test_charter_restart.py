"""`tapestry charter restart` lets the founders revive a run that has lost too many of its voters.

They write a document that names a committed round, by the digest of its *record*, and the surviving peers that vote
from there on. Once a founder has signed it, it begins the run's next *term*.
"""

import asyncio
from pathlib import Path

import pytest

from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.storage.store import DiskStore
from tests.command_line import tapestry
from tests.governing import change_charter, make_amendment
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import SampleRound, initial_head, make_chain, make_round, small_charter
from tests.unit.peers.cli.invoking import expect_refusal, expect_usage_error, run_command, run_for_json

CHARTER = small_charter()
RUN = Run(CHARTER)
ROUND_1, ROUND_2 = make_chain(RUN, 2)
SURVIVOR_IDS = [peer_identity(0).peer_id, peer_identity(1).peer_id]
SURVIVORS = ("--peer", SURVIVOR_IDS[0], "--peer", SURVIVOR_IDS[1])
STATE = ("--state", "state")
DOCUMENT = Path("restart.json")


@pytest.fixture(autouse=True)
def working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def two_rounds(working_directory: None) -> None:
    write_run_files(CHARTER, [ROUND_1, ROUND_2])


def write_run_files(charter: Charter, rounds: list[SampleRound]) -> None:
    """Write the signed charter, the keys of its founder and of a stranger, and a state folder with these rounds."""
    files.write(Path("charter.toml"), sign_charter(SignedCharter(charter=charter), MEMBER_KEYS[0]))
    MEMBER_KEYS[0].save(Path("founder.key"))
    MEMBER_KEYS[1].save(Path("stranger.key"))
    store = DiskStore(Path("state"))
    for committed in rounds:
        asyncio.run(store.save_record(committed.value.round, committed.record))


def restart(subcommand: str, document: Path | str = DOCUMENT) -> list[object]:
    """Return the beginning of a command line that works on a restart document."""
    return ["charter", "restart", subcommand, document, "--charter", "charter.toml"]


@pytest.mark.usefixtures("two_rounds")
def test_restart_document_made_from_a_state_folder_is_accepted() -> None:
    report = run_for_json(*restart("new"), *STATE, *SURVIVORS)
    assert report["term"] == 1
    assert report["round"] == 2
    assert report["record"] == ROUND_2.digest.hex()

    # It is valid only once the founder has signed.
    assert "has 0" in expect_refusal(*restart("verify"))
    assert "1 valid" in tapestry(*restart("sign"), "--identity", "founder.key")
    assert run_for_json(*restart("verify"))["peers"] == SURVIVOR_IDS

    # A peer that applies it lets the survivors vote.
    position = ROUND_2.after.position.restarted(RUN, (DOCUMENT.read_bytes(),))
    assert position.voter_set.vote_weights.total == len(SURVIVOR_IDS)


@pytest.mark.usefixtures("two_rounds")
def test_invalid_options_write_no_document() -> None:
    assert "--state, --round, or both" in expect_usage_error(*restart("new"), *SURVIVORS)
    assert "does not exist" in expect_usage_error(*restart("new"), "--state", "none", *SURVIVORS)
    assert "twice" in expect_refusal(*restart("new"), *STATE, *SURVIVORS, *SURVIVORS)
    assert "--peer" in expect_usage_error(*restart("new"), *STATE, "--peer", "me")
    assert "64 lowercase" in expect_refusal(*restart("new"), "--round", 2, "--record", "ab", *SURVIVORS)
    assert not DOCUMENT.exists()


@pytest.mark.usefixtures("two_rounds")
def test_a_document_cannot_be_overwritten_signed_by_a_stranger_or_reformatted() -> None:
    tapestry(*restart("new"), *STATE, *SURVIVORS)

    assert "exists already" in expect_usage_error(*restart("new"), *STATE, *SURVIVORS)
    assert "founders" in expect_refusal(*restart("sign"), "--identity", "stranger.key")

    DOCUMENT.write_bytes(DOCUMENT.read_bytes().replace(b'"term":1', b'"term": 1'))
    assert "canonical" in expect_refusal(*restart("verify"))


@pytest.mark.usefixtures("two_rounds")
@pytest.mark.parametrize(("round_number", "record"), [(1, ROUND_1.digest.hex()), (0, "")], ids=["round 1", "the start"])
def test_restart_from_an_earlier_round_of_a_state_folder(round_number: int, record: str) -> None:
    report = run_for_json(*restart("new"), *STATE, "--round", round_number, *SURVIVORS)

    assert report["term"] == 1
    assert report["round"] == round_number
    assert report["record"] == record


@pytest.mark.usefixtures("two_rounds")
def test_restart_from_a_round_beyond_the_state_folder_is_refused() -> None:
    assert "end at round 2: round 3 is not" in expect_refusal(*restart("new"), *STATE, "--round", 3, *SURVIVORS)


@pytest.mark.parametrize("is_in_a_record", [False, True])
def test_run_with_an_amended_expiry_can_restart_after_the_original_expiry(is_in_a_record: bool) -> None:
    expired_run = Run(change_charter(CHARTER, run={"expires": CREATED_S + 10**6}))
    enough_members = MEMBER_KEYS[:9]
    extension = make_amendment(expired_run.rules, enough_members, run={"expires": CREATED_S + 10**9})
    peers = [peer_identity(number) for number in range(3)]
    documents = (extension,) if is_in_a_record else ()
    first_round = asyncio.run(make_round(expired_run, initial_head(expired_run), peers, documents=documents))
    write_run_files(expired_run.charter, [first_round])
    if not is_in_a_record:
        # The command knows of the amendment only once it is among the state folder's documents.
        assert "has expired" in expect_refusal(*restart("new"), *STATE, *SURVIVORS)
        assert not DOCUMENT.exists()
        Path("state/governance/dropped.json").write_bytes(extension)

    tapestry(*restart("new"), *STATE, *SURVIVORS)
    tapestry(*restart("sign"), "--identity", "founder.key")

    assert run_for_json(*restart("verify"))["round"] == 1


@pytest.mark.usefixtures("two_rounds")
def test_a_round_whose_weights_may_be_lost_is_named_with_a_warning() -> None:
    # The folder has the records of both rounds, but the weights of only the first.
    asyncio.run(DiskStore(Path("state")).save_snapshot(1, ROUND_1.after.vectors))
    record = ROUND_1.after.record_digest.hex()

    with_weights = run_command(*restart("new", "a.json"), *SURVIVORS, *STATE, "--round", 1)
    without_weights = run_command(*restart("new", "b.json"), *SURVIVORS, *STATE)
    without_folder = run_command(*restart("new", "c.json"), *SURVIVORS, "--round", 1, "--record", record)

    assert not with_weights.stderr
    assert "cannot restore round 2; the nearest earlier one is --round 1" in without_weights.stderr
    assert "nothing shows that round 1" in without_folder.stderr
