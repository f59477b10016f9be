"""Tests that the current code reads every file in the state folders of earlier releases, and finds what was written.

The fixture `stored` has a release's files. `peer` is the state folder of one of its three peers, and `state`
is the same but also covers the bootstrap node, which is a witness: it votes, but holds no model. The expected content
comes from the release itself: from its peers' event logs, the digests in file names, and the other peers' folders.
"""

import asyncio
import json
import os
from itertools import combinations, permutations
from pathlib import Path

import blake3
import msgspec
import pytest

from peers.data.fingerprint import CACHE_NAME, data_used
from peers.tools.lineage.weights import is_base
from swarm import events
from swarm.chain.position import walk_stored_chain
from swarm.chain.records import Record, Value, pack_value
from swarm.clock import unix_s
from swarm.identity.key import Identity
from swarm.net import invite, wire
from swarm.node.discovery.address_book import AddressBook
from swarm.node.lifecycle.credentials import read_stored_run
from swarm.round.votes.acceptor import Acceptor
from swarm.sovereignty import statements
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.auditing.reconcile import reconcile
from swarm.sovereignty.files.labelling import files_for, label_folder
from swarm.sovereignty.heads import HEADS_NAME, OwnHeads
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger, read_totals
from swarm.sovereignty.notary import Notary
from swarm.sovereignty.policy import read_policy
from swarm.sovereignty.signed import TreeHead
from swarm.sovereignty.uses import Use
from swarm.storage.checkpoints import Checkpoints
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.documents import DocumentStore
from swarm.storage.head import Head
from swarm.storage.kept_bases import KEPT_BASES_NAME
from swarm.storage.name_registry import NAMES_FILE, load_names, read_name
from swarm.storage.past_rounds import read_trail
from swarm.storage.placement import IN_FILES, IN_MEMORY, Placement
from swarm.storage.policies import kept_policies, policies_of
from swarm.storage.resume import resume
from swarm.storage.shared_base import EXPORT
from swarm.storage.store import KEPT_SNAPSHOTS, LOG_NAME, DiskStore
from swarm.storage.stored_chain import Archive
from swarm.vector.digest import state_digest
from tests.compat.released.stored import PEERS, WITNESS, StoredRelease
from tests.long import LONG

ARCHIVING_PEER = "state1"
"""This peer ran with `--archive`, so it has kept the initial weights and the results of all rounds."""
KILLED_PEER = "state3"
"""This peer was killed in the middle of a round."""

TESTED_HERE = {
    "acceptor",
    "addresses",
    "charter.toml",
    "events.jsonl",
    "fingerprints.json",
    "governance",
    "heads.jsonl",
    "invite",
    "ledger.jsonl",
    "ledger.tree",
    "names",
    "policies",
    "receipts",
    "records",
    "residual",
    "results",
    "shared-base",
    "snapshots",
    "trained.jsonl",
    "witness",
}
ADDED_IN_0_11 = {
    "best-round.json",
    "contents",
    "data-files.json",
    "kept-bases.json",
    "passports.jsonl",
    "scoreboard",
    "scores.json",
    "servers",
}
"""`test_newer_files.py` reads these."""
USED_ONLY_WHILE_RUNNING = {"download", "given.json", "lock", "rests", "trainer", "trainer.root", "withdrawn.lock"}
EMPTY_IN_THIS_RUN = {"frozen", "model-files"}
"""`test_runs.py` opens runs that fill these folders."""
BOTH_PLACEMENTS = pytest.mark.parametrize("placement", [IN_MEMORY, IN_FILES], ids=["memory", "files"])
"""Runs a test with the model's vectors in memory, and again with them in files."""


def fail_on_warning(warning: object) -> None:
    """Stand in for the callback through which the code under test reports a damaged file."""
    pytest.fail(f"unexpected report: {warning}")


def resume_from(
    stored: StoredRelease, state: Path, until: int = wire.MAX_ROUND, placement: Placement = IN_MEMORY
) -> Head:
    """Return the committed state that a node rebuilds from this state folder, up to the round `until`."""
    store = DiskStore(state, chunks=ChunkStores(placement, state))
    head = asyncio.run(resume(stored.run, store, fail_on_warning, until=until))
    assert head is not None
    return head


def file_names(folder: Path) -> set[str]:
    return {path.name for path in folder.iterdir()}


def test_every_file_in_a_state_folder_is_covered_by_these_tests(state: Path) -> None:
    assert file_names(state) <= TESTED_HERE | ADDED_IN_0_11 | USED_ONLY_WHILE_RUNNING | EMPTY_IN_THIS_RUN
    for name in EMPTY_IN_THIS_RUN:
        assert not list(state.glob(f"{name}/*"))


def test_the_folder_belongs_to_its_run(stored: StoredRelease, peer: Path) -> None:
    run = read_stored_run(peer)

    assert run is not None
    assert run.id == stored.run.id
    assert (peer / "charter.toml").read_bytes() == stored.charter_path.read_bytes()


def test_a_kept_invite_leads_to_the_run(stored: StoredRelease) -> None:
    for path in stored.folder.glob("*/invite"):  # the earliest releases keep none
        assert invite.decode(path.read_text()).run_id == stored.run.id


def test_kept_names_are_signed_by_the_peers(stored: StoredRelease, peer: Path) -> None:
    peer_ids = {identity.peer_id for identity in stored.peers.values()}

    signed_names = load_names(peer)

    assert bool(signed_names) == (peer / NAMES_FILE).exists()  # releases before 0.10 keep none
    for signed_name in signed_names:
        assert signed_name.author in peer_ids
        assert read_name(signed_name, stored.run.id).country in ("DE", "FR", "JP")


# --- rounds and the model ---------------------------------------------------------------------------------------------


def test_records_lead_from_the_charter_to_every_round_that_was_committed(stored: StoredRelease, state: Path) -> None:
    positions = [
        position for position, _ in walk_stored_chain(stored.run, DiskStore(state, read_only=True).load_record)
    ]

    assert {position.round: position.state_digest.hex() for position in positions} == stored.committed(state.name)
    assert len(positions) == len(file_names(state / "records"))
    assert positions[-1].rules.epoch == 1, "the run's one amendment is in force"


def test_kept_results_of_committed_rounds_have_every_chunk(stored: StoredRelease, state: Path) -> None:
    store = DiskStore(state, read_only=True)
    archive = Archive(stored.run, store)
    decisions = {position.round: decision for position, decision in walk_stored_chain(stored.run, store.load_record)}

    for name in file_names(state / "results"):
        round_number = int(name.partition("-")[0])
        if round_number > max(decisions):
            continue  # the peer has voted for this round, but has not seen it committed
        decision = decisions[round_number]
        assert name == f"{round_number:09d}-{decision.digest.hex()[:32]}"
        for chunk in range(stored.run.grid.chunks):
            assert archive.result(decision.value, decision.digest, chunk) is not None, name


def test_records_are_re_encoded_to_the_same_bytes(state: Path) -> None:
    """Signatures cover these bytes, so today's code must not add a field to a record or to anything in it."""
    for path in (state / "records").iterdir():
        record = wire.decode(path.read_bytes(), Record)
        value = wire.decode(record.value, Value)
        roster = wire.unseal(value.roster, wire.Roster)
        assert roster.joins
        assert record.votes

        assert wire.encode(record) == path.read_bytes()
        assert record.value in (wire.encode(value), pack_value(value))  # 0.10 introduced the packed form
        assert wire.encode(roster) == value.roster.payload
        for signed_join in roster.joins:
            assert wire.encode(wire.unseal(signed_join, wire.Join)) == signed_join.payload
        for signed_vote in record.votes:
            assert wire.encode(wire.unseal(signed_vote, wire.Vote)) == signed_vote.payload


def test_the_usual_checkpoints_are_found(peer: Path) -> None:
    checkpoint_rounds = DiskStore(peer, read_only=True).snapshots()  # newest first

    assert len(checkpoint_rounds) >= KEPT_SNAPSHOTS
    if peer.name == ARCHIVING_PEER or (peer / KEPT_BASES_NAME).exists():
        # Since 0.11, every peer keeps the base from before its data counted, for a withdrawal.
        assert 0 in checkpoint_rounds
    elif 0 in checkpoint_rounds:
        # Another peer has the initial weights only if it was killed before they were due to be removed.
        assert len(checkpoint_rounds) == KEPT_SNAPSHOTS
        assert checkpoint_rounds[-1] == 0


@BOTH_PLACEMENTS
def test_each_checkpoint_is_the_base_of_its_round(stored: StoredRelease, peer_copy: Path, placement: Placement) -> None:
    expected_digests = {0: stored.run.charter.model.state_digest} | stored.committed(peer_copy.name)
    checkpoint_rounds = DiskStore(peer_copy).snapshots()
    rounds_to_rebuild = {*checkpoint_rounds, max(expected_digests)}
    if peer_copy.name == ARCHIVING_PEER:
        # It can also reach a round before its later checkpoints, by replaying all rounds from the initial weights.
        oldest_later_checkpoint = min(number for number in checkpoint_rounds if number > 0)
        rounds_to_rebuild.add(oldest_later_checkpoint - 1)

    for round_number in rounds_to_rebuild:
        head = resume_from(stored, peer_copy, until=round_number, placement=placement)

        assert head.round == round_number
        assert head.state_digest.hex() == expected_digests[round_number]
        assert state_digest(stored.run.grid, head.base_N, head.outer_VN) == head.state_digest
        assert head.base_N.version.store.slots.is_on_disk == (placement == IN_FILES)


@BOTH_PLACEMENTS
def test_stored_residual_is_restored(stored: StoredRelease, peer_copy: Path, placement: Placement) -> None:
    """The residual is what quantisation has cut from a peer's updates, and is added to its next one."""
    head = resume_from(stored, peer_copy)
    store = DiskStore(peer_copy, chunks=ChunkStores(placement, peer_copy))
    checkpoints = Checkpoints(stored.run, stored.peers[peer_copy.name].peer_id, store, fail_on_warning)

    restored = asyncio.run(checkpoints.restore_residual(head))

    assert restored.round == head.round
    assert not restored.residual.is_empty


@LONG
def test_the_shared_base_is_that_of_the_last_round(stored: StoredRelease, peer_copy: Path) -> None:
    """A peer saves the model when it stops, unless it is killed."""
    has_stopped_cleanly = bool(stored.logged_events(peer_copy.name, "NodeStopped"))

    assert (peer_copy / EXPORT).exists() == has_stopped_cleanly
    if has_stopped_cleanly:
        assert is_base(peer_copy / EXPORT, resume_from(stored, peer_copy).base_N[:])


# --- votes and rules --------------------------------------------------------------------------------------------------


def test_stored_votes_are_for_the_committed_values(stored: StoredRelease, state: Path) -> None:
    store = DiskStore(state, read_only=True)
    acceptor = Acceptor(store)

    votes_found = 0
    for position, _ in walk_stored_chain(stored.run, store.load_record):
        vote = acceptor.accepted_in(position.round)
        if vote is not None:
            votes_found += 1
            assert blake3.blake3(vote.value).digest() == position.digest
    assert votes_found > 0


def test_the_latest_stored_promise_is_still_binding(stored: StoredRelease, state_copy: Path) -> None:
    """In Paxos, a voter that has made a promise for one attempt at a round must refuse all earlier attempts."""
    acceptor = Acceptor(DiskStore(state_copy))
    last_committed_round = max(stored.committed(state_copy.name))
    # A peer that hands over its vote before it leaves still learns the record of the round after that.
    last_attended_round = (
        last_committed_round if state_copy.name == WITNESS else max(stored.rounds_attended(state_copy.name))
    )

    promised_round = acceptor.state.round
    assert last_attended_round <= promised_round <= last_committed_round + 1
    if state_copy.name == KILLED_PEER:
        assert promised_round > last_committed_round

    ballot = acceptor.promised_in(promised_round)
    assert ballot is not None
    assert ballot.attempt > 0
    earlier_ballot = msgspec.structs.replace(ballot, attempt=ballot.attempt - 1)
    assert not asyncio.run(acceptor.promise(promised_round, earlier_ballot))
    assert asyncio.run(acceptor.promise(promised_round, ballot))


def test_stored_documents_verify_and_keep_their_file_names(stored: StoredRelease, state_copy: Path) -> None:
    def expect_document_taken(event: object) -> None:
        assert isinstance(event, events.DocumentTaken), event

    document_store = DocumentStore(stored.run.rules, DiskStore(state_copy), expect_document_taken)

    document_store.load()
    asyncio.run(document_store.save())

    assert len(document_store.log.documents) == 2, "the amendment and the revocation"
    stored_names = file_names(stored.folder / state_copy.name / "governance")
    assert set(file_names(state_copy / "governance")) == {*stored_names, LOG_NAME}


# --- ledgers ----------------------------------------------------------------------------------------------------------


def test_ledger_reopens_consistently_with_its_last_signed_head(stored: StoredRelease, state_copy: Path) -> None:
    """ledger.tree holds the ledger's Merkle tree, and a head is a signed root of that tree."""
    stored_tree = (state_copy / "ledger.tree").read_bytes()

    with Ledger(state_copy / LEDGER_NAME, unix_s) as ledger:
        assert ledger.size == len((state_copy / LEDGER_NAME).read_bytes().splitlines())
        if state_copy.name != WITNESS:  # the witness signs no heads
            heads = OwnHeads(state_copy, stored.peers[state_copy.name], stored.run.id, ledger)
            assert 0 < heads.size <= ledger.size

    assert (state_copy / "ledger.tree").read_bytes().startswith(stored_tree), (
        "opening must not change the stored hashes"
    )
    if state_copy.name == ARCHIVING_PEER:  # the release has audited only this ledger
        assert read_totals(state_copy / LEDGER_NAME) == stored.expected("audit")["bytes"]


def test_peers_hold_each_others_ledger_heads(stored: StoredRelease) -> None:
    for owner, notary in permutations(PEERS, 2):
        signed_heads = {TreeHead.read(signed) for signed in statements.read(stored.folder / owner / HEADS_NAME)}

        assert Notary(stored.folder / notary).known(stored.peers[owner].peer_id) in signed_heads


def test_any_two_ledgers_agree_on_what_they_have_exchanged(stored: StoredRelease, tmp_path: Path) -> None:
    # The witness signs no heads, so only the name of its folder can say whose ledger it is.
    witness_folder = tmp_path / Identity.load(stored.bootstrap_key).peer_id
    witness_folder.symlink_to(stored.folder / WITNESS)
    peer_folders = [stored.folder / name for name in PEERS]

    for first, second in combinations([*peer_folders, witness_folder], 2):
        comparison = reconcile(first / LEDGER_NAME, second / LEDGER_NAME)

        assert not comparison.faults
        assert all(direction.agreed_frames for direction in comparison.directions)


# --- addresses, events and data ---------------------------------------------------------------------------------------


def test_address_book_has_the_addresses_of_the_other_peers(stored: StoredRelease, peer_copy: Path) -> None:
    last_addresses = {name: stored.logged_events(name, "NodeStarted")[-1]["address"] for name in PEERS}
    own_address = last_addresses.pop(peer_copy.name)
    address_book = AddressBook(peer_copy / "addresses", stored.peers[peer_copy.name].peer_id, fail_on_warning)

    address_book.open(stored.run)

    assert f"/tcp/{address_book.port}/" in own_address
    known_addresses = set()
    for addresses in address_book.addresses_by_peer().values():
        known_addresses.update(str(address) for address in addresses)
    assert known_addresses == set(last_addresses.values())


def test_stored_events_decode_to_the_same_values(peer: Path) -> None:
    for line in (peer / "events.jsonl").read_bytes().splitlines():
        as_written = json.loads(line)["event"]

        as_decoded = json.loads(msgspec.json.encode(events.decode_line(line).event))

        assert {key: as_decoded.get(key) for key in as_written} == as_written


def fingerprint_training_data(stored: StoredRelease, peer: Path) -> tuple[DataUsed, ...]:
    """Return the names and digests of the data sets on which a peer trains, using its cache of file hashes."""
    data = stored.of(peer.name).data
    labelled_files = label_folder(data, read_policy(data / "policy.toml"))
    return data_used(data, files_for(labelled_files, Use.SHARED_BASE), peer)


def test_log_of_training_data_is_read_without_faults(stored: StoredRelease, peer_copy: Path) -> None:
    """The log has a session for each start of the peer, which names its policy and its data sets."""
    (data_set,) = fingerprint_training_data(stored, peer_copy)

    log = read_trail(peer_copy)

    assert not log.faults
    assert stored.rounds_contributed(peer_copy.name) <= {decision.round for _, decision in log.updates}
    (session,) = log.sessions
    assert policies_of([session]) == kept_policies(peer_copy).keys()
    (logged_data_set,) = session.data
    assert logged_data_set.source == data_set.name
    assert logged_data_set.version == data_set.digest


def test_fingerprints_spare_hashing_the_same_files_again(stored: StoredRelease, peer_copy: Path) -> None:
    cache = peer_copy / CACHE_NAME
    entries = json.loads(cache.read_text())
    (original_path,) = (path for path in entries if path.endswith("/lines.txt"))  # 0.11 also hashes held-out texts
    _size, modified_ns, digest = entries[original_path]
    text_file = stored.of(peer_copy.name).data / Path(original_path).name
    assert blake3.blake3(text_file.read_bytes()).hexdigest() == digest

    # Unpacking has changed the file's path and rounded its time, so make the cache and the file match again.
    os.utime(text_file, ns=(modified_ns, modified_ns))
    # The entries of other files are left out, because dropping them would also replace the cache.
    cache.write_text(json.dumps({str(text_file): entries[original_path]}))
    inode_before = cache.stat().st_ino

    assert fingerprint_training_data(stored, peer_copy)

    assert cache.stat().st_ino == inode_before, "hashing the file again would have replaced the cache"
