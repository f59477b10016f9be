"""Predicts from a charter what a run needs of a peer's machine: memory, disk space and link speed.

`needs_of` is the entry point. Its figures depend on two choices. The *memory mode* is the way in which the trainer
holds the model (`memory_plan.py`). The *placement* says whether each of the node's large vectors, such as the Shared
Base, is kept in memory or in a file. An *adapter run* trains only LoRA matrices, on top of frozen weights.

All figures are peaks, and `make lab NAME=billion` compares them with real peers. Nothing slow is imported, so that a
peer can refuse a run before torch is loaded.
"""

import math
from dataclasses import dataclass

from peers.machine.accelerator import FrozenFormat, MemoryMode
from peers.machine.memory_plan import (
    NODE_BYTES,
    USABLE_SHARE,
    choose_adapter_layout,
    choose_memory_mode,
    memory_for_vectors,
    trainer_peak,
)
from peers.machine.trainer_memory import (
    TrainerSetup,
    inner_state_bytes,
)
from swarm.charter.manifest import Charter
from swarm.charter.sizes import CHECKED_SHARE, FLOAT_BYTES, result_bytes, state_bytes, update_bytes
from swarm.storage import write_budget
from swarm.storage.placement import IN_MEMORY, Placement, choose_placement, footprint

KEPT_RESULTS = 9
"""The number of rounds whose results are on the disk at once."""
_RESIDUAL_BYTES = 1
"""The size of an element of the saved residual, which is int8."""
_DEADLINE_FACTOR = 2
"""A round lasts at most this many times as long as the charter's slowest link needs."""

_LOGS_BYTES = 32 * 10**6
"""The size of the two files of events."""
_ON_A_CPU = TrainerSetup()


@dataclass(frozen=True, kw_only=True)
class Needs:
    """The resources that one peer needs at its peak, and the settings that these figures assume."""

    parameters: int
    node_bytes: int
    """The memory that only the node holds."""
    shared_bytes: int
    """The memory of the vectors that both the node and the trainer map."""
    trainer_bytes: int
    """The host memory that only the trainer holds."""
    accelerator_bytes: int
    """The memory on each accelerator for the smallest possible step, or 0 if the CPU trains."""
    disk_bytes: int
    """The size of the state folder once the run is under way, without the files that keep growing (`daily.py`)."""
    round_bytes: int
    """The bytes sent in each round if the run's founding peers share the work equally. About as many are received."""
    min_link_bps: float
    """Rounds do not wait for a peer whose link is slower than this."""
    frozen: FrozenFormat | None = None
    """The format of the frozen weights, if the peer trains an adapter."""
    memory_mode: MemoryMode | None = None
    """The memory mode, if the built-in trainer trains all weights."""
    placement: Placement = IN_MEMORY
    round_written_bytes: int = 0
    """The bytes written in each round to the files that hold vectors."""
    without_files_bytes: int = 0
    """The free memory with which, in this memory mode, no vector would be kept in a file."""

    @property
    def memory_bytes(self) -> int:
        """The host memory for all of the peer's processes."""
        return self.node_bytes + self.shared_bytes + self.trainer_bytes

    def round_s(self, link_bps: float) -> float:
        """Return the seconds in which a link carries one round, in both directions at the same time."""
        return 8 * self.round_bytes / link_bps


def needs_of(charter: Charter, setup: TrainerSetup = _ON_A_CPU) -> Needs:
    """Choose a memory mode and a placement for a peer, and return what the run then needs."""
    has_trainer = setup.has_trainer
    memory_mode = choose_memory_mode(charter, setup)
    trainer = trainer_peak(charter, setup, memory_mode)
    placement = choose_placement(charter, memory_for_vectors(setup, trainer), has_trainer=has_trainer)
    vectors = footprint(charter, placement, has_trainer=has_trainer)
    vectors_in_memory = footprint(charter, IN_MEMORY, has_trainer=has_trainer)
    all_in_memory_bytes = NODE_BYTES + trainer.host_bytes + vectors_in_memory.memory_bytes

    peers = max(2, len(charter.genesis.peers))
    sent_bytes, _ = round_traffic(
        charter, participants=peers, trainers=peers, owned_share=1 / peers, voter_share=1 / peers, trains=True
    )
    round_bytes = round(sent_bytes)

    is_adapter = charter.model.is_adapter
    return Needs(
        parameters=charter.model.parameters,
        node_bytes=NODE_BYTES + vectors.own_bytes,
        shared_bytes=vectors.shared_bytes,
        trainer_bytes=trainer.host_bytes,
        accelerator_bytes=trainer.accelerator_bytes,
        disk_bytes=_persistent_disk_bytes(charter, setup, memory_mode) + vectors.file_bytes,
        round_bytes=round_bytes,
        min_link_bps=_min_link_bps(charter, round_bytes),
        frozen=choose_adapter_layout(charter, setup).form if is_adapter and has_trainer else None,
        memory_mode=memory_mode if setup.is_built_in and not is_adapter else None,
        placement=placement,
        round_written_bytes=vectors.written_bytes,
        without_files_bytes=math.ceil(all_in_memory_bytes / USABLE_SHARE),
    )


def typical_needs(charter: Charter, *, on_accelerator: bool) -> Needs:
    """Return the needs that `found` and the public page state, since they do not know the machine as `join` does.

    A GPU is quoted with the least memory at which the weights stay on it, and a CPU with its usual float32.
    """
    if on_accelerator:
        return needs_of(charter, TrainerSetup(on_accelerator=True, memory_mode="lean"))
    return needs_of(charter, _ON_A_CPU)


def _min_link_bps(charter: Charter, round_bytes: int) -> float:
    """Return the slowest link that carries a round in time. Without a link speed, the charter limits the seconds."""
    deadlines = charter.deadlines
    if deadlines.slowest_bps:
        return deadlines.slowest_bps / _DEADLINE_FACTOR
    return 8 * round_bytes / deadlines.ceiling_s


def _persistent_disk_bytes(charter: Charter, setup: TrainerSetup, memory_mode: MemoryMode) -> int:
    """Return the size of the state folder's files that remain when the peer stops."""
    parameters = charter.model.parameters
    fragments = charter.training.fragments  # each round averages one fragment of the model
    state_element_bytes = state_bytes(charter.outer)
    result_element_bytes = result_bytes(charter.reduce)

    # A state is the Shared Base with the outer optimizer's state, and a result is the mean update of one round.
    # One more checkpoint exists while it is being written. A bootstrap node also has the initial weights.
    states = setup.checkpoints + 1
    if charter.has_unique_initial_weights:
        states += 1

    results: float = KEPT_RESULTS
    if setup.has_trainer:
        # All results since the last checkpoint are kept, and two rounds may pass while the next one is written.
        checkpoint_bytes = state_element_bytes * parameters
        round_result_bytes = result_element_bytes * parameters / fragments
        replayed_rounds = write_budget.checkpoint_rounds(charter, checkpoint_bytes, round_result_bytes) + 2
        results = max(KEPT_RESULTS, replayed_rounds / fragments)

    # Besides states and results, there are the residual and an export of the Shared Base.
    bytes_per_parameter = states * state_element_bytes + results * result_element_bytes + _RESIDUAL_BYTES + FLOAT_BYTES
    if not setup.has_trainer:
        return _LOGS_BYTES + round(bytes_per_parameter * parameters)

    bytes_per_parameter += inner_state_bytes(charter, setup, memory_mode)
    if setup.is_gateway:
        # It keeps the weights that its job has handed over. In short rounds, it collects a fragment before the job has
        # moved onto the new base in the previous one.
        kept_fragments = 1 if charter.training.waits else min(2, fragments)
        bytes_per_parameter += kept_fragments * FLOAT_BYTES / fragments
        bytes_per_parameter += FLOAT_BYTES  # the last steps of a job that has left
    elif not charter.data.main_corpora:
        bytes_per_parameter += write_budget.recent_steps_bytes(charter) / parameters
    return _LOGS_BYTES + round(bytes_per_parameter * parameters) + charter.model.adapter.frozen_bytes


def round_traffic(
    charter: Charter, *, participants: float, trainers: float, owned_share: float, voter_share: float, trains: bool
) -> tuple[float, float]:
    """Return the bytes that a peer sends and receives in one all-reduce, and in the verification of its means.

    Args:
        participants: the number of peers in its group, including itself.
        trainers: the number of those that contribute an update.
        owned_share: the share of the chunks that it averages.
        voter_share: its share of the voters' work, which is 0 if it does not vote.
        trains: whether it contributes an update itself.
    """
    elements = charter.model.parameters / charter.training.fragments
    part_bytes = update_bytes(charter)
    mean_bytes = result_bytes(charter.reduce)
    own_updates = 1 if trains else 0
    # It sends its update to the other owners and its means to all others, and receives the converse.
    sent = own_updates * (1 - owned_share) * part_bytes + owned_share * (participants - 1) * mean_bytes
    received = owned_share * (trainers - own_updates) * part_bytes + (1 - owned_share) * mean_bytes

    if charter.reduce.verified:
        # For each sampled chunk, its owner sends a voter the other trainers' parts.
        sample_bytes = CHECKED_SHARE * max(0, trainers - 1) * part_bytes
        sent += owned_share * sample_bytes
        received += voter_share * sample_bytes
    return elements * sent, elements * received
