"""Peers keep evidence of each other's ledgers, which exposes a ledger that was rewritten.

A ledger is a Merkle tree, and its *head* is the signed size and root. After a round, a peer shows its head to another,
its *notary*, which asks for proof that the head extends the last one. A head that does not is a *fork*. With its head,
a peer also sends signed *receipts* for the frames that it has received. In these tests, Bo is usually Ada's notary.
"""

import asyncio
import math
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import MemoryNetwork
from swarm import events
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.passport import Passport
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.calls import Caller
from swarm.net.server import Server
from swarm.node.reporting.ledger_exchange import MIN_INTERVAL_S, EvidenceExchange
from swarm.sovereignty import heads, statements
from swarm.sovereignty.auditing.audit import audit
from swarm.sovereignty.auditing.reconcile import reconcile
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.notary import KEPT_HEADS, MAX_FORK_LINES, Notary
from swarm.sovereignty.permit import Kind
from swarm.sovereignty.signed import FrameReceipt, TreeHead
from swarm.versioning.serialization import CURRENT_RELEASE
from tests.async_tests import in_real_time, in_virtual_time
from tests.legacy_charters import legacy_charter
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity

RUN = Run(legacy_charter(3))
ADA = peer_identity(0)
BO = peer_identity(1)
CY = peer_identity(2)
NOTARY_FOLDER = "witness"
"""The folder in a notary's state in which it keeps other peers' heads."""


class Peer:
    """A peer with a server, a ledger and evidence, all in one state folder."""

    def __init__(self, network: MemoryNetwork, folder: Path, identity: Identity) -> None:
        self.network = network
        self.folder = folder
        folder.mkdir(parents=True, exist_ok=True)
        self.events: list[events.AnyEvent] = []
        self.ledger_path = folder / "ledger.jsonl"
        self.ledger = Ledger(self.ledger_path, clock=lambda: float(CREATED_S))

        network.releases[identity.peer_id] = CURRENT_RELEASE
        gate = Gate(region="eu", label=Label.OPEN, min_contributors=1)
        self.transport = AuditedTransport(network.transport(identity.peer_id), self.ledger, gate.protocol_permit)
        passport = passports.issue(
            MEMBER_KEYS[0], RUN.charter, identity.peer_id, "DE", expires_s=CREATED_S + 10**7, now_s=float(CREATED_S)
        )
        self.caller = Caller(self.transport, wire.Hello(RUN.id, passports.encode(passport)))
        self.evidence = EvidenceExchange(
            run_id=RUN.id,
            identity=identity,
            ledger=self.ledger,
            folder=folder,
            sink=self.events.append,
            wall_clock=lambda: float(CREATED_S),
        )
        self.server = Server(
            transport=self.transport,
            charter=RUN.charter,
            run_id=RUN.id,
            charter_bytes=b"",
            dispatch=self._dispatch,
            sink=self.events.append,
            wall_clock=lambda: CREATED_S + 1000.0,
        )

    async def start(self) -> None:
        await self.transport.serve(self.server.handle)

    def add_ledger_entries(self, count: int) -> None:
        for number in range(count):
            self.ledger.record("directory", Kind.ANNOUNCE, b"%d" % number, "protocol")

    async def call(self, peer: Identity) -> None:
        """Make an ordinary call, which sends two frames: a hello and a request."""
        await self.caller.ask(peer.peer_id, wire.GetStatus(), wire.Missing, max_bytes=1000, limit_s=5.0)

    async def show_head(self, notary: Identity, *, round_number: int) -> None:
        """Send the ledger's head and any receipts, as the engine does at the end of a round."""
        self.evidence.round_ended(round_number, [notary.peer_id])
        await self.evidence.finish(self.caller)

    def conceal_losses(self) -> None:
        """Make this peer dishonest: it offers a proof even for a head that its ledger does not match."""
        self.evidence._is_lost = lambda head: False  # pyright: ignore[reportPrivateUsage]

    def kept_sizes(self, owner: Identity, suffix: str = "") -> list[int]:
        """Return the sizes of `owner`'s heads that this notary has accepted, or has filed as ".fork" or ".unproven"."""
        path = self.folder / NOTARY_FOLDER / f"{owner.peer_id}{suffix}.jsonl"
        return [TreeHead.read(signed).size for signed in statements.read(path)]

    def receipts_from(self, peer: Identity) -> list:
        return list(statements.read(self.folder / "receipts" / "got" / f"{peer.peer_id}.jsonl"))

    def receipts_for(self, peer: Identity) -> list:
        return list(statements.read(self.folder / "receipts" / "given" / f"{peer.peer_id}.jsonl"))

    @property
    def forks(self) -> list[events.LedgerForked]:
        return [event for event in self.events if isinstance(event, events.LedgerForked)]

    @property
    def refusals(self) -> list[str]:
        return [event.reason for event in self.events if isinstance(event, events.FrameRefused)]

    async def _dispatch(self, stream: AuditedStream, request: wire.Request, passport: Passport) -> None:
        if isinstance(request, wire.ShowHead | wire.GetOwnHead):
            await self.evidence.serve(stream, request)
        else:
            await stream.send(wire.Missing())


@asynccontextmanager
async def start_ada_and_bo(folder: Path) -> AsyncIterator[tuple[Peer, Peer]]:
    network = MemoryNetwork(seed=1)
    ada = Peer(network, folder / "ada", ADA)
    bo = Peer(network, folder / "bo", BO)
    await ada.start()
    await bo.start()
    with ada.ledger, bo.ledger:
        yield ada, bo
    assert not network.errors


async def wait_until(condition: Callable[[], object]) -> None:
    """Give the other peer time to handle what it was sent, and fail if the condition does not come true."""
    async with asyncio.timeout(10):
        while not condition():  # noqa: ASYNC110 - a line in a file sets no event
            await asyncio.sleep(0)


async def wait_for_head_count(notary: Peer, owner: Identity, count: int) -> None:
    await wait_until(lambda: len(notary.kept_sizes(owner)) == count)


def make_head(size: int, *, round_number: int = 1) -> TreeHead:
    """Return a head with a made-up root."""
    return TreeHead(RUN.id, size=size, root=bytes(32), round=round_number, at=0.0)


@in_real_time
async def test_notary_keeps_heads_of_a_growing_ledger_with_consistency_proofs(tmp_path: Path) -> None:
    async with start_ada_and_bo(tmp_path) as (ada, bo):
        for round_number in range(1, 5):
            ada.add_ledger_entries(5 * round_number)
            await ada.show_head(BO, round_number=round_number)
            await wait_for_head_count(bo, ADA, round_number)

        sizes = bo.kept_sizes(ADA)
        assert sizes == sorted(sizes)
        assert not bo.forks
        assert not bo.refusals

        report = audit(ada.ledger_path, notaries=[bo.folder], owner=None)
        assert report.verdict == "witnessed"
        assert not report.faults
        assert report.witnessed_entries == sizes[-1]
        # Showing the last head has itself added entries.
        assert report.unwitnessed_entries > 0
        assert report.unwitnessed_entries == report.entries - sizes[-1]


@in_virtual_time
async def test_short_rounds_share_a_head_that_covers_all_their_entries(tmp_path: Path) -> None:
    async with start_ada_and_bo(tmp_path) as (ada, bo):
        exchange = asyncio.create_task(ada.evidence.run(ada.caller))
        for round_number in range(1, 6):
            ada.add_ledger_entries(5)
            entries = ada.ledger.size
            ada.evidence.round_ended(round_number, [BO.peer_id])
            await asyncio.sleep(MIN_INTERVAL_S / 10)

        await asyncio.sleep(2 * MIN_INTERVAL_S)
        exchange.cancel()

        assert bo.kept_sizes(ADA) == [5, entries]


@in_real_time
async def test_both_ends_countersign_and_reconcile(tmp_path: Path) -> None:
    async with start_ada_and_bo(tmp_path) as (ada, bo):
        for _ in range(3):
            await ada.call(BO)
        for round_number in (1, 2, 3):
            await ada.show_head(BO, round_number=round_number)
            await bo.show_head(ADA, round_number=round_number)
        await wait_for_head_count(bo, ADA, 3)
        await wait_for_head_count(ada, BO, 3)

        report = reconcile(ada.ledger_path, bo.ledger_path)

        assert not report.faults
        for direction in report.directions:
            assert direction.agreed_frames >= 6
            assert direction.receipts >= 2
            # Only the frames of the last exchange itself have no receipt yet.
            assert set(direction.sent_only_by_kind) <= {"evidence", "hello"}
        receipt_numbers = [FrameReceipt.read(signed).number for signed in ada.receipts_from(BO)]
        assert receipt_numbers == list(range(1, len(receipt_numbers) + 1))


@in_real_time
async def test_a_rewritten_ledger_is_a_fork_and_both_heads_are_kept(tmp_path: Path) -> None:
    async with start_ada_and_bo(tmp_path) as (ada, bo):
        ada.add_ledger_entries(6)
        await ada.show_head(BO, round_number=1)
        await wait_until(lambda: bo.kept_sizes(ADA) == [6])

        # Ada starts over with another ledger, and shows two of its heads. Bo files each beside the head it contradicts.
        rewritten_ada = Peer(ada.network, tmp_path / "rewritten", ADA)
        rewritten_ada.conceal_losses()
        rewritten_ada.add_ledger_entries(9)
        await rewritten_ada.show_head(BO, round_number=2)
        await wait_until(lambda: bo.forks)
        rewritten_ada.add_ledger_entries(3)
        await rewritten_ada.show_head(BO, round_number=3)
        await wait_until(lambda: len(bo.kept_sizes(ADA, ".fork")) == 4)

        (fork,) = bo.forks
        assert fork.peer == ADA.peer_id
        assert fork.known_entries == 6
        assert fork.shown_entries == 9
        assert "no proof that its first 6 of 9 entries" in fork.reason
        assert bo.kept_sizes(ADA) == [6]
        assert bo.kept_sizes(ADA, ".fork")[:2] == [6, 9]
        for ledger_path in (ada.ledger_path, rewritten_ada.ledger_path):
            assert audit(ledger_path, notaries=[bo.folder], owner=ADA.peer_id).verdict == "refuted"
        rewritten_ada.ledger.close()


@in_real_time
async def test_a_shorter_ledger_is_a_fork_and_evidence_is_bounded(tmp_path: Path) -> None:
    async with start_ada_and_bo(tmp_path) as (ada, bo):
        ada.add_ledger_entries(9)
        await ada.show_head(BO, round_number=1)
        await wait_until(lambda: bo.kept_sizes(ADA) == [9])

        # Each fork would add two lines to Bo's file.
        for number in range(MAX_FORK_LINES):
            rewritten_ada = Peer(ada.network, tmp_path / f"rewritten{number}", ADA)
            rewritten_ada.conceal_losses()
            rewritten_ada.add_ledger_entries(2)
            await rewritten_ada.show_head(BO, round_number=1)
            rewritten_ada.ledger.close()

        await wait_until(lambda: len(bo.kept_sizes(ADA, ".fork")) == MAX_FORK_LINES)
        assert len(bo.forks) == 1


@asynccontextmanager
async def restore_ada(folder: Path) -> AsyncIterator[tuple[Peer, Peer]]:
    """Yield Ada, started from a copy of her folder after round 1, and Bo, who has seen her ledger of round 2."""
    async with start_ada_and_bo(folder) as (ada, bo):
        for round_number in (1, 2):
            ada.add_ledger_entries(6)
            await ada.show_head(BO, round_number=round_number)
            await wait_for_head_count(bo, ADA, round_number)
            if round_number == 1:
                shutil.copytree(ada.folder, folder / "restored")
        await bo.show_head(ADA, round_number=2)

        restored = Peer(ada.network, folder / "restored", ADA)
        await restored.start()
        with restored.ledger:
            yield restored, bo


@in_real_time
async def test_a_restored_ledger_declares_its_gap_and_is_no_fork(tmp_path: Path) -> None:
    async with restore_ada(tmp_path) as (ada, bo):
        kept_size, lost_size = bo.kept_sizes(ADA)

        assert await ada.evidence.ask_for_own_heads(ada.caller, [BO.peer_id])
        assert ada.evidence.has_lost_head.is_set()
        gap = await ada.evidence.declare_gap(joined_round=0)
        for count, round_number in enumerate((3, 4), 3):
            await ada.show_head(BO, round_number=round_number)
            await wait_for_head_count(bo, ADA, count)

        assert (gap.kept_entries, gap.signed_entries, gap.last_round) == (kept_size, lost_size, 2)
        assert [type(event) for event in bo.events] == [events.LedgerGapDeclared]
        alone = audit(ada.ledger_path, notaries=[], owner=None)
        witnessed = audit(ada.ledger_path, notaries=[bo.folder], owner=None)
        assert alone.verdict == "self-consistent, unwitnessed, with a gap"
        assert witnessed.verdict == "witnessed, with a gap"
        assert alone.disclosure.gaps == witnessed.disclosure.gaps == [gap]
        assert "cannot rule it out. It has a gap" in witnessed.summary
        assert f"notaries show that the lost ledger had reached {lost_size} entries" in witnessed.notes[0]
        reconciled = reconcile(ada.ledger_path, bo.ledger_path)
        assert not reconciled.faults
        assert reconciled.directions[0].frames_in_gaps > 0


@in_real_time
async def test_an_undeclared_loss_is_shown_to_no_notary_as_a_proof_and_is_refuted(tmp_path: Path) -> None:
    async with restore_ada(tmp_path) as (ada, bo):
        await ada.show_head(BO, round_number=3)
        await wait_until(lambda: bo.kept_sizes(ADA, ".unproven"))

        assert ada.evidence.has_lost_head.is_set()
        assert not bo.forks
        assert audit(ada.ledger_path, notaries=[bo.folder], owner=None).verdict == "refuted"


@in_real_time
async def test_a_gap_does_not_excuse_a_change_of_the_entries_that_it_claims_to_keep(tmp_path: Path) -> None:
    async with restore_ada(tmp_path) as (ada, bo):
        await ada.evidence.ask_for_own_heads(ada.caller, [BO.peer_id])
        gap = await ada.evidence.declare_gap(joined_round=0)
        forger = Peer(ada.network, tmp_path / "forged", ADA)
        with forger.ledger:
            forger.add_ledger_entries(gap.kept_entries)
            forger.ledger.note(b"", gap.line)

        assert audit(forger.ledger_path, notaries=[bo.folder], owner=ADA.peer_id).codes == ("rewritten",)


@in_real_time
async def test_a_notary_cannot_invent_a_gap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_ada_and_bo(tmp_path) as (ada, _):
        monkeypatch.setattr(Notary, "known_signed", lambda *_: make_head(size=500).sign(BO))

        assert await ada.evidence.ask_for_own_heads(ada.caller, [BO.peer_id])
        assert not ada.evidence.has_lost_head.is_set()


@in_real_time
async def test_a_notary_that_returns_no_head_is_given_no_cause_for_an_alarm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Notaries before release 0.11 state only the size of the head that they know."""
    monkeypatch.setattr(Notary, "known_signed", lambda *_: None)
    async with restore_ada(tmp_path) as (ada, bo):
        await ada.evidence.declare_gap(joined_round=2)
        await ada.show_head(BO, round_number=3)
        await wait_until(lambda: bo.kept_sizes(ADA, ".unproven"))

        assert not bo.events
        assert audit(ada.ledger_path, notaries=[bo.folder], owner=None).verdict == "witnessed, with a gap"


@in_real_time
async def test_head_whose_sender_leaves_before_proving_it_is_kept_as_unproven(tmp_path: Path) -> None:
    async with start_ada_and_bo(tmp_path) as (ada, bo):
        ada.add_ledger_entries(3)
        await ada.show_head(BO, round_number=1)
        await wait_until(lambda: bo.kept_sizes(ADA) == [3])

        request = wire.ShowHead(make_head(size=50, round_number=2).sign(ADA), receipts=())
        stream = await ada.caller.open(BO.peer_id, request, limit_s=5.0)
        challenge = await stream.receive(wire.ProveHead, 10**6)
        stream.close()

        await wait_until(lambda: bo.kept_sizes(ADA, ".unproven") == [50])
        assert challenge.size == 3
        assert not bo.forks
        assert bo.kept_sizes(ADA) == [3]


@in_real_time
async def test_search_for_an_old_head_is_spread_over_calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heads, "MAX_HEADS_PER_SEARCH", 2)
    async with start_ada_and_bo(tmp_path) as (ada, _):
        for _ in range(5):
            ada.add_ledger_entries(2)
            await ada.evidence.finish(ada.caller)
        own_heads = heads.OwnHeads(ada.folder, ADA, RUN.id, ada.ledger)

        assert [own_heads.has_signed(2) for _ in range(3)] == [False, False, True]
        ada.add_ledger_entries(2)
        await own_heads.sign(1, 0.0)
        assert [size for size in range(14) if own_heads.has_signed(size)] == [2, 4, 6, 8, 10, 12]


@in_real_time
async def test_session_without_rounds_signs_the_round_of_the_one_before(tmp_path: Path) -> None:
    async with start_ada_and_bo(tmp_path) as (ada, _):
        ada.add_ledger_entries(3)
        await ada.show_head(BO, round_number=7)

    restarted = Peer(ada.network, ada.folder, ADA)
    with restarted.ledger:
        restarted.add_ledger_entries(1)
        await restarted.evidence.finish(restarted.caller)

    stored = statements.read(ada.folder / heads.HEADS_NAME)
    assert [TreeHead.read(signed).round for signed in stored] == [7, 7]


HEAD = make_head(size=3)
ADAS_HEAD = HEAD.sign(ADA)
RECEIPT_FOR_AN_UNSENT_FRAME = FrameReceipt(RUN.id, sender=BO.peer_id, number=1, bytes=0, digests=bytes(32), at=0.0)
RECEIPT_BY_ADA = RECEIPT_FOR_AN_UNSENT_FRAME.sign(ADA)
RECEIPT_BY_CY = RECEIPT_FOR_AN_UNSENT_FRAME.sign(CY)


@pytest.mark.parametrize(
    ("head", "receipts", "cause"),
    [
        (HEAD.sign(CY), (), "of another peer"),
        (replace(HEAD, run_id="d" * 64).sign(ADA), (), "another run"),
        (replace(ADAS_HEAD, signature=bytes(64)), (), "signature"),
        (replace(HEAD, size=-1).sign(ADA), (), "no ledger has"),
        (replace(HEAD, root=b"").sign(ADA), (), "no ledger has"),
        (replace(HEAD, at=math.nan).sign(ADA), (), "without a time"),
        (ADAS_HEAD, (RECEIPT_BY_CY,), "receipts of another peer"),
        (ADAS_HEAD, (RECEIPT_BY_ADA,) * 17, "more than go at once"),
        (ADAS_HEAD, (RECEIPT_BY_ADA,), "more frames than were sent"),
    ],
)
@in_real_time
async def test_invalid_evidence_is_refused_and_not_kept(
    tmp_path: Path, head: wire.Sealed, receipts: tuple[wire.Sealed, ...], cause: str
) -> None:
    async with start_ada_and_bo(tmp_path) as (ada, bo):
        stream = await ada.caller.open(BO.peer_id, wire.ShowHead(head, receipts), limit_s=5.0)
        await wait_until(lambda: bo.refusals)
        stream.close()

        (refusal,) = bo.refusals
        assert cause in refusal
        assert not list((bo.folder / NOTARY_FOLDER).iterdir())


@in_real_time
async def test_a_peer_that_cannot_be_reached_gets_its_receipts_later(tmp_path: Path) -> None:
    async with start_ada_and_bo(tmp_path) as (ada, bo):
        await ada.call(BO)
        ada.network.kill(ADA.peer_id)

        await bo.show_head(ADA, round_number=1)
        (undelivered_receipt,) = bo.receipts_for(ADA)
        assert len(FrameReceipt.read(undelivered_receipt).frames) == 2

        restarted_ada = Peer(ada.network, ada.folder, ADA)
        await restarted_ada.start()
        await bo.show_head(ADA, round_number=2)
        assert restarted_ada.receipts_from(BO)[0] == undelivered_receipt
        restarted_ada.ledger.close()


def keep_adas_heads(folder: Path, sizes: list[int]) -> Path:
    """Let a notary keep heads of these sizes, and return its file."""
    notary = Notary(folder)
    for size in sizes:
        head = make_head(size, round_number=size)
        notary.keep(head.sign(ADA), head)
    return folder / NOTARY_FOLDER / f"{ADA.peer_id}.jsonl"


def test_notary_files_are_bounded_and_survive_a_restart(tmp_path: Path) -> None:
    sizes = list(range(1, 3 * KEPT_HEADS))
    path = keep_adas_heads(tmp_path, sizes)

    newest_head = Notary(tmp_path).known(ADA.peer_id)

    assert newest_head is not None
    assert newest_head.size == sizes[-1]
    assert KEPT_HEADS <= len(list(statements.read(path))) <= 2 * KEPT_HEADS


def test_damaged_head_is_skipped(tmp_path: Path) -> None:
    path = keep_adas_heads(tmp_path, sizes=[3, 5])
    older, newer = statements.read(path)
    statements.replace(path, [older, replace(newer, signature=bytes(len(newer.signature)))])

    newest_valid_head = Notary(tmp_path).known(ADA.peer_id)

    assert newest_valid_head is not None
    assert newest_valid_head.size == 3


def test_head_of_an_empty_ledger_is_rejected() -> None:
    with pytest.raises(ProtocolError):
        TreeHead.read(make_head(size=0).sign(ADA))
