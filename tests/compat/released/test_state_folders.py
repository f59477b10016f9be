"""The current code reads every file in the state folders of earlier releases, and finds what the release wrote.

The expected content comes from the release itself: its peers' events, the digests in file names, and the other peers.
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
from swarm.round.acceptor import Acceptor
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
from swarm.storage.name_registry import NAMES_FILE, load_names, read_name
from swarm.storage.past_rounds import read_trail
from swarm.storage.placement import IN_FILES, IN_MEMORY, Placement
from swarm.storage.policies import kept_policies, policies_of
from swarm.storage.resume import resume
from swarm.storage.shared_base import EXPORT
from swarm.storage.store import KEPT_SNAPSHOTS, DiskStore
from swarm.storage.stored_chain import Archive
from swarm.vector.digest import state_digest
from tests.compat.released.stored import PEERS, WITNESS, StoredRelease

READ_HERE = {
    *("acceptor", "addresses", "charter.toml", "events.jsonl", "fingerprints.json", "governance", "heads.jsonl"),
    *("ledger.jsonl", "ledger.tree", "policies", "receipts", "records", "residual", "results", "shared-base"),
    *("snapshots", "trained.jsonl", "witness", "invite", "names"),
}
OF_PROCESSES = {"download", "given.json", "lock", "rests", "trainer", "trainer.root"}
"""Files that only a running peer uses."""
OF_OTHER_RUNS = {"frozen", "model-files"}
"""Folders that are empty in this run. `test_runs.py` opens runs that fill them."""


def fail(said: object) -> None:
    pytest.fail(f"not as it should be: {said}")


def head_of(stored: StoredRelease, state: Path, until: int = wire.MAX_ROUND, placement: Placement = IN_MEMORY) -> Head:
    """Return the head that a node resumes from in this state folder."""
    head = asyncio.run(resume(stored.run, DiskStore(state, chunks=ChunkStores(placement, state)), fail, until=until))
    assert head is not None
    return head


def test_every_file_in_a_state_folder_is_covered_by_these_tests(state: Path) -> None:
    assert {path.name for path in state.iterdir()} <= READ_HERE | OF_PROCESSES | OF_OTHER_RUNS
    assert not [path for name in OF_OTHER_RUNS for path in state.glob(f"{name}/*")]


def test_a_kept_invite_leads_to_the_run(stored: StoredRelease) -> None:
    """Earlier releases keep none."""
    assert all(invite.decode(path.read_text()).run_id == stored.run.id for path in stored.folder.glob("*/invite"))


def test_kept_names_are_signed_by_the_peers(stored: StoredRelease, peer: Path) -> None:
    """Releases before 0.10 keep none."""
    statements = load_names(peer)
    assert bool(statements) == (peer / NAMES_FILE).exists()
    assert {sealed.author for sealed in statements} <= {key.peer_id for key in stored.peers.values()}
    assert all(read_name(sealed, stored.run.id).country in ("DE", "FR", "JP") for sealed in statements)


def test_records_lead_from_the_charter_to_every_round_that_was_committed(stored: StoredRelease, state: Path) -> None:
    store = DiskStore(state)
    chain = list(walk_stored_chain(stored.run, store.load_record))
    assert {position.round: position.state_digest.hex() for position, _ in chain} == stored.committed(state.name)
    assert len(chain) == len(list((state / "records").iterdir()))
    assert chain[-1][0].rules.epoch == 1
    archive = Archive(stored.run, store)
    chunks = range(stored.run.grid.chunks)
    names = {f"{position.round:09d}-{decided.digest.hex()[:32]}": decided for position, decided in chain}
    for path in (state / "results").iterdir():
        if int(path.name.partition("-")[0]) > chain[-1][0].round:
            continue  # of the open round, for which the peer has voted
        decided = names[path.name]
        assert all(archive.result(decided.value, decided.digest, chunk) is not None for chunk in chunks), path


def test_records_are_re_encoded_to_the_same_bytes(state: Path) -> None:
    """The same statements, encoded again, have the same bytes: no frame has a field more."""
    for path in (state / "records").iterdir():
        record = wire.decode(data := path.read_bytes(), Record)
        value = wire.decode(record.value, Value)
        roster = wire.unseal(value.roster, wire.Roster)
        joins = [wire.unseal(sealed, wire.Join) for sealed in roster.joins]
        votes = [wire.unseal(sealed, wire.Vote) for sealed in record.votes]
        assert joins
        assert votes
        signed = [value.roster.payload, *(sealed.payload for sealed in (*roster.joins, *record.votes))]
        assert [wire.encode(frame) for frame in (roster, *joins, *votes)] == signed
        assert record.value in (wire.encode(value), pack_value(value)), "0.10 introduced the packed form"
        assert wire.encode(record) == data


@pytest.mark.parametrize("placement", [IN_MEMORY, IN_FILES], ids=["memory", "files"])
def test_each_checkpoint_is_the_base_of_its_round(stored: StoredRelease, peer: Path, placement: Placement) -> None:
    """An archive also has the initial weights, and replays all means from there to a round before its other
    checkpoints.

    A peer also has the initial weights if it was killed before it had saved its usual number of checkpoints.
    """
    committed = {0: stored.run.charter.model.state_digest} | stored.committed(peer.name)
    snapshots = DiskStore(peer).snapshots()
    assert len(snapshots) >= KEPT_SNAPSHOTS
    assert (0 in snapshots) == (peer.name == "state1" or (len(snapshots) == KEPT_SNAPSHOTS and snapshots[-1] == 0))
    replayed = {min(filter(None, snapshots)) - 1} if peer.name == "state1" else set[int]()
    for number in {*snapshots, max(committed), *replayed}:
        head = head_of(stored, peer, until=number, placement=placement)
        assert (head.round, head.state_digest.hex()) == (number, committed[number])
        assert state_digest(stored.run.grid, head.base_N, head.outer_VN) == head.state_digest
        assert head.base_N.version.store.slots.is_on_disk == (placement == IN_FILES)


def test_stored_votes_and_promises_are_still_binding(stored: StoredRelease, state: Path) -> None:
    store = DiskStore(state)
    acceptor = Acceptor(store)
    decided = {position.round: position.digest for position, _ in walk_stored_chain(stored.run, store.load_record)}
    last = max(decided)
    newest = acceptor.state.round
    votes = {number: vote for number in decided if (vote := acceptor.accepted_in(number)) is not None}
    assert votes
    assert all(blake3.blake3(vote.value).digest() == decided[number] for number, vote in votes.items())
    # A peer that hands over its vote before it leaves still learns the record of the round after that.
    last_attended = last if state.name == WITNESS else max(stored.rounds_attended(state.name))
    assert last_attended <= newest <= last + 1
    assert newest > last or state.name != "state3", "its peer was killed in the middle of a round"
    promised = acceptor.promised_in(newest)
    assert promised is not None
    assert promised.attempt > 0
    lower = msgspec.structs.replace(promised, attempt=promised.attempt - 1)
    assert not asyncio.run(acceptor.promise(newest, lower))
    assert asyncio.run(acceptor.promise(newest, promised))


@pytest.mark.parametrize("placement", [IN_MEMORY, IN_FILES], ids=["memory", "files"])
def test_stored_residual_is_restored(stored: StoredRelease, peer: Path, placement: Placement) -> None:
    head = head_of(stored, peer)
    store = DiskStore(peer, chunks=ChunkStores(placement, peer))
    left = asyncio.run(Checkpoints(stored.run, stored.peers[peer.name].peer_id, store, fail).restore_residual(head))
    assert left.round == head.round
    assert not left.residual.is_empty


def test_the_shared_base_is_that_of_the_last_round(stored: StoredRelease, peer: Path) -> None:
    is_there = (peer / EXPORT).exists()
    assert is_there == bool(stored.logged_events(peer.name, "NodeStopped")), "whoever is killed writes none"
    assert not is_there or is_base(peer / EXPORT, head_of(stored, peer).base_N[:])


def test_stored_documents_verify_and_keep_their_file_names(stored: StoredRelease, state: Path) -> None:
    document_store = DocumentStore(
        DiskStore(state), lambda event: None if isinstance(event, events.DocumentTaken) else fail(event)
    )
    taken = document_store.scan_folder(stored.run.rules)
    asyncio.run(document_store.save(taken))
    assert len(taken) == 2
    assert {path.name for path in (state / "governance").iterdir()} == {
        path.name for path in (stored.folder / state.name / "governance").iterdir()
    }


def test_ledger_reopens_consistently_with_its_last_signed_head(stored: StoredRelease, state: Path) -> None:
    tree = (state / "ledger.tree").read_bytes()
    with Ledger(state / LEDGER_NAME, unix_s) as ledger:
        assert ledger.size == len((state / LEDGER_NAME).read_bytes().splitlines())
        if state.name != WITNESS:
            heads = OwnHeads(state, stored.peers[state.name], stored.run.id, ledger)
            assert 0 < heads.size <= ledger.size
    assert (state / "ledger.tree").read_bytes().startswith(tree), "the log was made anew"
    if state.name == "state1":
        assert read_totals(state / LEDGER_NAME) == stored.expected("audit")["bytes"]


def test_peers_hold_each_others_heads_and_receipts(stored: StoredRelease, tmp_path: Path) -> None:
    for one, other in permutations(PEERS, 2):
        signed = {TreeHead.read(each) for each in statements.read(stored.folder / one / HEADS_NAME)}
        assert Notary(stored.folder / other).known(stored.peers[one].peer_id) in signed
    witness = tmp_path / Identity.load(stored.bootstrap_key).peer_id  # it signs no heads: its folder's name is its own
    witness.symlink_to(stored.folder / WITNESS)
    for one, other in combinations((*(stored.folder / name for name in PEERS), witness), 2):
        found = reconcile(one / LEDGER_NAME, other / LEDGER_NAME)
        assert not found.faults
        assert all(each.agreed_frames for each in found.directions)


def test_address_book_has_the_addresses_of_the_other_peers(stored: StoredRelease, peer: Path) -> None:
    book = AddressBook(peer / "addresses", stored.peers[peer.name].peer_id, fail)
    book.open(stored.run)
    own = stored.logged_events(peer.name, "NodeStarted")
    others = [*PEERS.keys() - {peer.name}]
    assert f"/tcp/{book.port}/" in own[-1]["address"]
    known = {str(address) for addresses in book.addresses_by_peer().values() for address in addresses}
    assert known == {stored.logged_events(other, "NodeStarted")[-1]["address"] for other in others}


def test_stored_events_decode_to_the_same_values(peer: Path) -> None:
    for line in (peer / "events.jsonl").read_bytes().splitlines():
        then = json.loads(line)["event"]
        now = json.loads(msgspec.json.encode(events.decode_line(line).event))
        assert {key: now.get(key) for key in then} == then


def test_the_folder_belongs_to_its_run(stored: StoredRelease, peer: Path) -> None:
    before = read_stored_run(peer)
    assert before is not None
    assert before.id == stored.run.id
    assert (peer / "charter.toml").read_bytes() == stored.charter_path.read_bytes()


def test_log_of_training_data_is_read_without_faults(stored: StoredRelease, peer: Path) -> None:
    trail = read_trail(peer)
    assert not trail.faults
    assert stored.rounds_attended(peer.name) <= {decision.round for _, decision in trail.updates}
    (session,) = trail.sessions
    assert policies_of([session]) == kept_policies(peer).keys()
    (artefact,) = session.data
    (used,) = data_used_in(stored, peer)
    assert (used.name, used.digest) == (artefact.source, artefact.version)


def test_fingerprints_spare_hashing_the_same_files_again(stored: StoredRelease, peer: Path) -> None:
    cache = peer / CACHE_NAME
    ((then, (_, changed_ns, digest)),) = json.loads(cache.read_text()).items()
    now = stored.of(peer.name).data / Path(then).name
    assert blake3.blake3(now.read_bytes()).hexdigest() == digest
    os.utime(now, ns=(changed_ns, changed_ns))
    cache.write_text(cache.read_text().replace(then, str(now)))
    inode = cache.stat().st_ino
    assert data_used_in(stored, peer)
    assert cache.stat().st_ino == inode, "what was known of the file was not good enough"


def data_used_in(stored: StoredRelease, peer: Path) -> tuple[DataUsed, ...]:
    """The data sets that a peer trains the Shared Base on."""
    data = stored.of(peer.name).data
    labelled = label_folder(data, read_policy(data / "policy.toml"))
    return data_used(data, files_for(labelled, Use.SHARED_BASE), peer)
