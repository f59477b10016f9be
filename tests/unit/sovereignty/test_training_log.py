"""A peer's log of the data that it trained on, and the report on which models a withdrawn data set has affected.

Each start of a node begins a *session*, which logs the data sets in use (as *artefacts*) and its position in the
ledger. A peer's *trail* is its sessions and the updates that it was permitted to send. An update's *basis* identifies
the attempt at a round for which it was sent, and the Shared Base is affected only if that attempt was committed.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from peers.data.fingerprint import CACHE_NAME, data_used
from peers.provenance.statement import source_of
from swarm.identity.peer_id import PeerId
from swarm.sovereignty import sessions as trained
from swarm.sovereignty.artefacts import Artefact, DataUsed, has_valid_id, visible_fields
from swarm.sovereignty.auditing.withdrawal import Base, Round, Trail, assess_impact
from swarm.sovereignty.entry import Tier
from swarm.sovereignty.files.labelling import label_folder
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger
from swarm.sovereignty.permit import Decision
from swarm.sovereignty.policy import read_policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.sessions import TRAINED_NAME, Session, read_sessions
from swarm.sovereignty.uses import Privacy, Use
from swarm.storage.past_rounds import find_restorable, read_trail
from swarm.storage.store import DiskStore
from tests.simulated.acceptance.gated_peer import dataset_table, write_data_folder

ME = PeerId("me")
OTHER = PeerId("other")
BeginSession = Callable[..., trained.SessionStart]


def dataset(name: str, digest: str = "d1") -> DataUsed:
    return DataUsed(
        name=name,
        label=Label.SOVEREIGN,
        residency="DE",
        licence="CC0-1.0",
        uses=(Use.SHARED_BASE,),
        privacy=Privacy.LICENCE,
        digest=digest,
    )


@pytest.fixture
def begin_session(tmp_path: Path) -> Iterator[BeginSession]:
    """A function that begins a session on some data sets in `tmp_path`, as a node does when it starts."""
    with ExitStack() as stack:

        def begin(*datasets: DataUsed) -> trained.SessionStart:
            ledger = stack.enter_context(Ledger(tmp_path / LEDGER_NAME, lambda: 0.0))
            return trained.begin_session(
                tmp_path, ledger, policy="ab" * 32, data=datasets, isolation="none", owner="ada", at=1.0
            )

        yield begin


def test_a_data_set_keeps_its_id_while_its_content_does(begin_session: BeginSession, tmp_path: Path) -> None:
    first = begin_session(dataset("a"), dataset("b"))
    changed_b = begin_session(dataset("a"), dataset("b", digest="d2"))
    without_b = begin_session(dataset("a"))
    with_c = begin_session(dataset("a"), dataset("c"))

    old_a, old_b = first.session.data
    new_a, new_b = changed_b.session.data
    assert new_a.artifact_id == old_a.artifact_id
    assert new_b.artifact_id != old_b.artifact_id
    assert changed_b.withdrawn == ("b",), "its old content is no longer used"
    assert without_b.withdrawn == ("b",)
    assert with_c.withdrawn == ()

    assert [session.entry for session in read_sessions(tmp_path)] == [0, 1, 2, 3]
    for session in read_sessions(tmp_path):
        assert all(has_valid_id(artefact) for artefact in session.data)
    assert (tmp_path / TRAINED_NAME).stat().st_mode & 0o077 == 0, "only its owner may read the log"
    assert not read_trail(tmp_path).faults


def test_two_versions_with_one_name_are_no_withdrawal(begin_session: BeginSession) -> None:
    versions = (dataset("replay:web"), dataset("replay:web", digest="d2"))
    begin_session(*versions)

    assert begin_session(*versions).withdrawn == ()


def test_a_torn_line_is_closed_and_an_edited_one_is_found(begin_session: BeginSession, tmp_path: Path) -> None:
    log = tmp_path / TRAINED_NAME
    begin_session(dataset("a"))
    first_line = log.read_bytes()
    log.write_bytes(first_line + first_line[:40])

    begin_session(dataset("b"))

    assert [session.data[0].source for session in read_sessions(tmp_path)] == ["a", "b"]
    assert not read_trail(tmp_path).faults

    log.write_bytes(log.read_bytes().replace(b'"source":"b"', b'"source":"c"'))

    unknown_session, missing_session = read_trail(tmp_path).faults
    assert "not the one in the ledger" in unknown_session
    assert "entry 1 of the ledger is gone" in missing_session


def test_each_audience_sees_its_own_fields(begin_session: BeginSession) -> None:
    with_every_field = msgspec.structs.replace(dataset("secret", "digest of it"), replay_share=0.25)
    (artefact,) = begin_session(with_every_field).session.data

    public = visible_fields(artefact, Tier.PUBLIC)
    consortium = visible_fields(artefact, Tier.CONSORTIUM)
    private = visible_fields(artefact, Tier.PRIVATE)

    assert set(public) < set(consortium) < set(private)
    assert set(private) == set(Artefact.__struct_fields__)
    assert "secret" not in str(consortium)
    assert "digest of it" not in str(consortium)
    assert consortium["residency"] == ["DE"]
    assert "residency" not in public
    assert source_of(artefact, Tier.CONSORTIUM).replay_share == 0.25


def test_fingerprints_follow_content_and_are_cached(tmp_path: Path) -> None:
    texts = {"letters/one.txt": "eins", "letters/two.txt": "zwei"}
    folder = write_data_folder(tmp_path / "data", dataset_table(), texts=texts)
    labelled = label_folder(folder, read_policy(folder / "policy.toml"))
    cache = tmp_path / "state" / CACHE_NAME

    def fingerprint() -> DataUsed:
        (only_dataset,) = data_used(folder, labelled, tmp_path / "state")
        return only_dataset

    original = fingerprint()
    assert (original.files, original.bytes, len(original.digest)) == (2, len("einszwei"), 64)

    cached_at_ns = cache.stat().st_mtime_ns
    assert fingerprint() == original
    assert cache.stat().st_mtime_ns == cached_at_ns

    (folder / "letters/two.txt").write_text("drei!")
    changed = fingerprint()
    assert changed.digest != original.digest
    assert changed.bytes == len("einsdrei!")

    (folder / "letters/two.txt").write_text("zwei")
    cache.write_text("no JSON")
    assert fingerprint() == original


# --- withdrawing the data set "b" -------------------------------------------------------------------------------------


def permitted_update(*, entry: int, round_number: int, basis: str = "") -> tuple[int, Decision]:
    """Return a ledger entry's number, and its permit for an update. By default, that is for the committed attempt."""
    return entry, Decision("permit", "update", round_number, Reason.ALLOWED, "p", basis or f"base{round_number}")


def make_artefact(name: str) -> Artefact:
    return Artefact(
        artifact_id=f"id of {name}",
        artifact_type="dataset",
        visibility=Label.OPEN,
        use_constraints=(),
        owner="ada",
        rights=(),
        residency=None,
        source=name,
        provenance="",
        version=f"digest of {name}",
        salt=bytes(32),
    )


def make_session(*names: str, entry: int) -> Session:
    return Session(at=0.0, entry=entry, policy="p", data=tuple(map(make_artefact, names)))


def make_rounds(counted: Collection[PeerId] = (ME, OTHER)) -> dict[int, Round]:
    """Return six committed rounds by number, each of which has counted these peers' updates."""
    return {
        number: Round(number, f"record{number}", f"base{number}", f"state{number}", (ME, OTHER), frozenset(counted))
        for number in range(1, 7)
    }


INITIAL_BASE = Base(0, "", "state0")
SESSIONS = (make_session("a", entry=0), make_session("a", "b", entry=10), make_session("a", entry=20))
UPDATES = (
    permitted_update(entry=1, round_number=1),
    permitted_update(entry=2, round_number=2),
    permitted_update(entry=11, round_number=3),
    permitted_update(entry=12, round_number=4),
    permitted_update(entry=21, round_number=5),
    permitted_update(entry=22, round_number=6),
)
TRAIL = Trail("here", ME, SESSIONS, UPDATES)
"""This peer has used "b" only in its second session, which covers rounds 3 and 4."""


def withdraw(trails: list[Trail], rounds: dict[int, Round], name: str = "b", **options):
    return assess_impact(name, trails, list(rounds.values()), INITIAL_BASE, **options)


def contributing_rounds(report) -> list[int]:
    return [contribution.round for contribution in report.contributions]


def assumed_rounds(report) -> list[int]:
    """Return the rounds that the report lists only because it cannot rule them out."""
    return [contribution.round for contribution in report.contributions if contribution.is_assumed]


def test_the_report_names_rounds_bases_after_them_and_the_last_clean_one() -> None:
    report = withdraw([TRAIL], make_rounds())

    assert contributing_rounds(report) == [3, 4]
    assert report.last_clean == Base(2, "record2", "state2")
    assert [base.round for base in report.affected] == [3, 4, 5, 6]
    assert report.artefacts == ("id of b",)
    assert report.holders == (ME, OTHER)
    assert withdraw([TRAIL], make_rounds(), name="a").last_clean == INITIAL_BASE


def test_uncounted_or_uncommitted_updates_affect_no_base() -> None:
    # Round 3 left this peer out. Round 4 was committed in a later attempt, when the peer no longer used "b".
    rounds = make_rounds()
    rounds[3] = replace(rounds[3], counted=frozenset({OTHER}))
    rounds[4] = replace(rounds[4], basis="later attempt")
    second_update = permitted_update(entry=23, round_number=4, basis="later attempt")

    report = withdraw([replace(TRAIL, updates=(*UPDATES, second_update))], rounds)

    assert not report.contributions
    assert not report.affected
    assert report.last_clean.round == 6


def test_report_overestimates_the_impact_when_in_doubt() -> None:
    unknown_peer = replace(TRAIL, peer=None)
    first_session_lost = replace(TRAIL, sessions=SESSIONS[1:])
    last_update_lost = replace(TRAIL, updates=UPDATES[:-1])

    assert contributing_rounds(withdraw([unknown_peer], make_rounds(counted=[]))) == [3, 4]
    assert contributing_rounds(withdraw([first_session_lost], make_rounds())) == [1, 2, 3, 4]
    assert contributing_rounds(withdraw([last_update_lost], make_rounds())) == [3, 4, 6]


def test_a_loop_may_have_read_the_data_until_it_starts_after_the_withdrawal() -> None:
    named_only = (msgspec.structs.replace(make_artefact("a"), version=""),)
    sessions = tuple(msgspec.structs.replace(session, data=named_only) for session in SESSIONS)
    trail = replace(TRAIL, sessions=sessions, withdrawal_entries={"earlier": 9, "this": 19})

    assert assumed_rounds(withdraw([trail], make_rounds(), withdrawal_id="this")) == [1, 2, 3, 4]


def test_several_peers_of_a_member_are_one_report() -> None:
    other_trail = Trail("there", OTHER, (make_session("b", entry=0),), (permitted_update(entry=1, round_number=2),))
    rounds = make_rounds(counted=[ME])
    rounds[2] = replace(rounds[2], counted=frozenset({ME, OTHER}))

    report = withdraw([TRAIL, other_trail], rounds)

    assert contributing_rounds(report) == [2, 3, 4]
    assert [contribution.peer for contribution in report.contributions] == [OTHER, ME, ME]
    assert report.last_clean.round == 1


def test_a_members_peer_without_a_trail_counts_as_affected() -> None:
    rounds = make_rounds(counted=[ME])
    rounds[2] = replace(rounds[2], counted=frozenset({OTHER}))

    report = withdraw([TRAIL], rounds, member_peers={ME, OTHER})

    assert contributing_rounds(report) == [2, 3, 4]
    assert [contribution.peer for contribution in report.contributions] == [OTHER, ME, ME]
    assert assumed_rounds(report) == [2]
    assert report.missing_peers == (OTHER,)
    assert report.last_clean.round == 1


def test_a_counted_attempt_that_a_backup_lacks_is_affected_unless_another_folder_has_it() -> None:
    rounds = make_rounds()
    rounds[2] = replace(rounds[2], basis="later attempt")
    newer_trail = replace(TRAIL, updates=(permitted_update(entry=3, round_number=2, basis="later attempt"),))

    assert assumed_rounds(withdraw([TRAIL], rounds)) == [2]
    assert assumed_rounds(withdraw([TRAIL, newer_trail], rounds)) == []


def test_updates_of_a_lost_session_are_not_attributed_to_the_one_before() -> None:
    first, second, third = SESSIONS
    trail = replace(TRAIL, sessions=(first, third), lost_sessions=(second.entry,))

    assert assumed_rounds(withdraw([trail], make_rounds())) == [3, 4]


def test_updates_in_a_new_ledger_are_not_attributed_to_a_session_of_the_old_one() -> None:
    """A new ledger counts its entries from 0 again, so its entry 21 has nothing to do with the old session at 20."""
    old_session = SESSIONS[2]
    sessions = (old_session, make_session("b", entry=0))
    trail = Trail("here", ME, sessions, (permitted_update(entry=21, round_number=6),), stray_sessions=(old_session,))

    report = withdraw([trail], make_rounds())

    assert contributing_rounds(report) == [1, 2, 3, 4, 5, 6]
    assert assumed_rounds(report) == [1, 2, 3, 4, 5]


def make_state_folder(folder: Path, *, snapshots: list[int], results: list[int]) -> Path:
    """Make a folder with the whole model of some rounds, and with the results that lead on to other rounds."""
    DiskStore(folder)
    for number in snapshots:
        (folder / "snapshots" / f"{number:09d}").touch()
    for number in results:
        (folder / "results" / f"{number:09d}-ab").touch()
    return folder


def test_newest_restorable_round_is_found_across_state_folders(tmp_path: Path) -> None:
    newer = make_state_folder(tmp_path / "a", snapshots=[4, 9], results=[5, 6, 8])
    older = make_state_folder(tmp_path / "b", snapshots=[2], results=[3])
    folders = [newer, older, make_state_folder(tmp_path / "c", snapshots=[], results=[])]

    assert find_restorable(folders, 8) == (6, newer), "the results of round 7 are gone"
    assert find_restorable(folders, 5) == (5, newer)
    assert find_restorable(folders, 3) == (3, older)
    assert find_restorable(folders, 1) is None
