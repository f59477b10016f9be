"""Predicts what a day in a run costs a machine: the growth of its state folder, its disk writes, and its traffic.

`tapestry join` and `tapestry doctor` show these figures. They are estimates for 24 hours among the same peers: this
module multiplies a typical round's numbers of messages (`frame_counts.py`) by their sizes. `tapestry bench home` and
`make lab NAME=disk` compare them with simulated and with real peers. All functions are pure.

A *frame* is one message. Each sent frame gets an entry in the peer's *ledger*, its tamper-evident log. In a *notary
exchange*, one peer gives another the signed *head* (the latest hash) of its ledger, and both swap *receipts*, which
list the frames that have arrived. A *dialable* peer is one that others can connect to.
"""

import math
from dataclasses import dataclass

import msgspec

from peers.machine.frame_counts import FrameCounts, count_frames
from peers.machine.needs import Needs, needs_of
from peers.machine.peer_role import PeerRole
from peers.machine.trainer_memory import inner_state_bytes
from peers.terminal.figures import format_size
from swarm.chain.committee import VOTERS
from swarm.chain.compact_entries import COMPACT_ENTRY_BYTES, allows_compact_entries
from swarm.charter.sizes import FLOAT_BYTES
from swarm.reduce.group_tree import MAX_GROUP_PEERS
from swarm.storage import write_budget
from swarm.storage.checkpoints import default_interval_rounds
from swarm.storage.input_space import input_memory_bytes
from swarm.storage.placement import Placement

# Sizes on the disk.
ENTRY_BYTES = 398
"""The space that a sent frame takes in the ledger and its hash tree."""
DIGEST_BYTES = 43
"""The space that a frame takes on a receipt."""
RECEIPT_BYTES = 540
"""The size of a receipt without its frames."""
HEAD_BYTES = 370
"""The size of a signed head of the ledger."""
PAGE_BYTES = 4096
"""A file takes whole pages, and every sync writes its last page again."""
_PAGES_PER_EXCHANGE = 3
"""The pages that are written again for one notary exchange."""
_PAGES_PER_ROUND = 9
"""The pages that are written again for the round itself."""
_JOIN_BYTES = 1300
"""The space that a signed request to join, with its vote, takes in a commit record."""
_CHUNK_DIGEST_BYTES = 36
_RESIDUAL_BYTES = 1
_INNER_BYTES_PER_S = 10e6
"""The highest average rate at which the inner optimizer's state is saved, which is a fiftieth of an SSD's."""

# Sizes on the wire.
UPKEEP_BYTES_PER_S = {False: 1300, True: 4400}
"""libp2p's own traffic, such as tests of reachability, by whether a peer is dialable. Measured among seven peers."""
_SMALL_FRAME_BYTES = 700
"""The size of a frame without a chunk, with its stream's opening and its packets' headers."""
_DHT_ENTRY_BYTES = 1400
_DHT_COPIES = 20
"""The largest number of dialable peers that store a copy of one DHT entry."""


class DailyCosts(msgspec.Struct, frozen=True, kw_only=True):
    """What one day costs a peer, in bytes."""

    growth_bytes: int
    """The growth of the ledger, the receipts and the records, which are never deleted."""
    written_bytes: int
    traffic_bytes: int
    """The traffic in both directions together."""

    @property
    def sentence(self) -> str:
        """The three figures in words."""
        return (
            f"in 24 hours its disk grows by about {format_size(self.growth_bytes)} and takes "
            f"{format_size(self.written_bytes)} of writes, and its traffic is {format_size(self.traffic_bytes)}"
        )


@dataclass(frozen=True, kw_only=True)
class PeerInRun(PeerRole):
    """Predicts the costs that follow from a peer's role in a run."""

    has_own_text: bool | None = None
    """Whether it trains on text of its own. By default, it does so only if the run provides none."""
    is_archive: bool = False
    """Whether it keeps the results of all rounds."""

    @property
    def peers_phrase(self) -> str:
        """A phrase that says for how many peers the figures are."""
        return f"among {self.run_peers.participants} peers, {self.run_peers.dialable} of them dialable"

    @property
    def first_day_note(self) -> str:
        """The continuation of `DailyCosts.sentence` if the peer has to download frozen weights, and otherwise ""."""
        frozen_bytes = self.charter.model.adapter.frozen_bytes
        if not self.setup.has_trainer or not frozen_bytes:
            return ""
        return f"; on the first day the frozen weights add up to {format_size(frozen_bytes)} to each"

    @property
    def stop_written_bytes(self) -> float:
        """What a trainer writes when it stops: a checkpoint, the residual, its optimizer's state and the model."""
        memory_mode = needs_of(self.charter, self.setup).memory_mode or "float32"
        bytes_per_parameter = _RESIDUAL_BYTES + inner_state_bytes(self.charter, self.setup, memory_mode) + FLOAT_BYTES
        return self.run.whole.state_bytes + bytes_per_parameter * self.charter.model.parameters

    def daily(self, round_s: float) -> DailyCosts:
        """Return the costs of a day of rounds of this length."""
        frames = count_frames(self, round_s)
        rounds = write_budget.DAY_S / round_s
        return DailyCosts(
            growth_bytes=round(rounds * self._growth_bytes(frames)),
            written_bytes=round(rounds * self._written_bytes(frames, round_s)),
            traffic_bytes=round(rounds * self._traffic_bytes(frames, round_s)),
        )

    def _growth_bytes(self, frames: FrameCounts) -> float:
        """Return the bytes that one round adds to the disk for good."""
        # Every frame is listed on a receipt, and those that the peer sends are also in its ledger.
        sent_bytes = (frames.chunks_sent + frames.small) * (ENTRY_BYTES + DIGEST_BYTES)
        received_bytes = (frames.chunks_received + frames.small) * DIGEST_BYTES
        receipts = 2 * frames.notary_exchanges  # one in each direction
        record_file_bytes = PAGE_BYTES * math.ceil(self._record_bytes() / PAGE_BYTES)
        return sent_bytes + received_bytes + receipts * RECEIPT_BYTES + HEAD_BYTES + record_file_bytes

    def _written_bytes(self, frames: FrameCounts, round_s: float) -> float:
        """Return all bytes that one round writes, including those that are later overwritten or deleted."""
        needs = needs_of(self.charter, self.setup)
        saved_bytes = self._saved_bytes(round_s, needs)
        synced_pages = _PAGES_PER_EXCHANGE * frames.notary_exchanges + _PAGES_PER_ROUND
        vector_bytes = needs.round_written_bytes + self._spilled_bytes(needs.placement)
        return self._growth_bytes(frames) + saved_bytes + PAGE_BYTES * synced_pages + vector_bytes

    def _spilled_bytes(self, placement: Placement) -> float:
        """Return the bytes of inputs that a round writes to a file, beyond those in `Needs.round_written_bytes`."""
        if placement.state == "files":
            return max(0.0, self.input_bytes - self.run.part_bytes_total)
        return max(0.0, self.input_bytes - input_memory_bytes(self.charter))

    def _traffic_bytes(self, frames: FrameCounts, round_s: float) -> float:
        """Return the traffic of one round, in both directions together."""
        small_frame_bytes = 2 * frames.small * _SMALL_FRAME_BYTES
        record_bytes = 2 * self._record_bytes()
        dht_bytes = frames.announcements * self._dht_entries_per_announcement() * _DHT_ENTRY_BYTES
        upkeep_bytes = dht_bytes + round_s * UPKEEP_BYTES_PER_S[self.is_dialable]
        return sum(self.round_bytes) + small_frame_bytes + record_bytes + upkeep_bytes

    def _dht_entries_per_announcement(self) -> int:
        """Return the DHT entries that pass over the peer's link each time that all peers announce themselves."""
        peers = self.run_peers
        entries_read = min(peers.participants, MAX_GROUP_PEERS)
        own_copies = min(peers.dialable, _DHT_COPIES)
        stored_for_others = peers.participants if self.is_dialable else 0
        return entries_read + own_copies + stored_for_others

    def _record_bytes(self) -> float:
        """Return the size of a commit record, which lists the round's peers and the digests of its chunks."""
        participants = self.run_peers.participants
        full_entries = participants
        if allows_compact_entries(self.run):  # only voters and auxiliary peers are then listed in full
            full_entries = min(participants, self.committee_size + self.run_peers.auxiliary)
        roster_bytes = full_entries * _JOIN_BYTES + (participants - full_entries) * COMPACT_ENTRY_BYTES
        return roster_bytes + self.run.grid.chunks * _CHUNK_DIGEST_BYTES

    def _saved_bytes(self, round_s: float, needs: Needs) -> float:
        """Return the average bytes of results, checkpoints, residuals and optimizer states that it saves per round."""
        charter = self.charter
        parameters = charter.model.parameters
        state_bytes = self.run.whole.state_bytes
        result_bytes = self.run.encoded_bytes_total
        if not self.setup.has_trainer:
            return result_bytes + state_bytes / default_interval_rounds(self.run)

        has_own_text = not charter.data.main_corpora if self.has_own_text is None else self.has_own_text
        may_defer = not has_own_text and not self.is_archive and needs.placement.state == "memory"
        if may_defer and write_budget.allows_deferring(charter) and not self._votes:
            budget_rounds = write_budget.deferred_checkpoint_rounds(charter, state_bytes)
            every_round_bytes = 0
        else:
            budget_rounds = write_budget.checkpoint_rounds(charter, state_bytes, result_bytes)
            residual_bytes = parameters if write_budget.fits_every_round(charter, parameters) else 0
            every_round_bytes = result_bytes + residual_bytes
        checkpoint_bytes = state_bytes / max(default_interval_rounds(self.run), budget_rounds)

        inner_bytes = inner_state_bytes(charter, self.setup, needs.memory_mode or "float32") * parameters
        budget_interval_s = write_budget.inner_state_interval_s(charter, inner_bytes, has_own_text=has_own_text)
        inner_interval_s = max(budget_interval_s, inner_bytes / _INNER_BYTES_PER_S)
        inner_interval_rounds = max(1, math.ceil(inner_interval_s / round_s))
        trainer_bytes = inner_bytes / inner_interval_rounds
        if has_own_text and not self.setup.is_gateway:
            trainer_bytes += write_budget.recent_steps_bytes(charter)
        return every_round_bytes + checkpoint_bytes + trainer_bytes

    @property
    def _votes(self) -> bool:
        """Whether a trainer is in the committee, either for its long service or because that needs it."""
        peers = self.run_peers
        if self.is_voter:
            return True
        majority = VOTERS // 2 + 1
        has_lone_voter = peers.participants < VOTERS or peers.dialable < majority
        if self.charter.is_public or has_lone_voter:
            return False
        return peers.participants == VOTERS or (self.is_dialable and peers.dialable == majority)
