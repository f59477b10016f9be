"""Computes from a charter what a run needs of a peer's machine, and chooses the memory mode and the placement that fit.

Nothing slow is imported, so that a peer can refuse before torch is loaded. The figures are peaks.
`make lab NAME=billion` compares them with real peers.
"""

import math
from dataclasses import dataclass

from peers.machine import trainer_memory
from peers.machine.accelerator import FrozenFormat, MemoryMode
from peers.machine.step_memory import kept_bytes, shape_of
from peers.machine.trainer_memory import (
    DRIVER_BYTES,
    AdapterLayout,
    PeakMemory,
    TrainerSetup,
    inner_state_bytes,
    ranks_of,
)
from swarm.charter.manifest import Charter, SecureSum
from swarm.charter.sizes import FLOAT_BYTES, part_bytes, result_bytes, state_bytes
from swarm.storage import write_budget
from swarm.storage.placement import IN_FILES, IN_MEMORY, Placement, choose_placement, footprint

KEPT_RESULTS = 9
"""Rounds whose results are on the disk at once."""
_KEPT_BYTES = 1
"""Bytes of an element that a round leaves for the next, in int8."""
_PATIENCE = 2
"""A round lasts at most so many times the time that the charter's slowest link needs."""
_MASKED_BYTES = 2
"""Bytes of an element of an update under secure sums."""

_LOGS_BYTES = 32 * 10**6
"""The two files of events."""
_NODE_BYTES = 190 * 10**6
"""The command, the node and the daemon, without any vector."""
_USABLE = 0.9
"""Share of a memory that a peer plans with: an allocator cannot use all of it, and other programs grow."""
_SCORE_BYTES = 6
"""Kept for each of attention's scores by a layer on MPS, which has no fused kernel for training."""
_ON_A_CPU = TrainerSetup()


@dataclass(frozen=True, kw_only=True)
class Needs:
    """The needs of one peer, at its peak."""

    parameters: int
    node_bytes: int
    """Memory that only the node holds."""
    shared_bytes: int
    """Vectors that the node and the trainer both map."""
    trainer_bytes: int
    """Memory of the machine that only the trainer holds."""
    accelerator_bytes: int
    """Memory of each accelerator, for the step that needs least; 0 where the CPU trains."""
    disk_bytes: int
    """In the state folder, once the run is under way; without what grows for good (`daily.py`)."""
    round_bytes: int
    """Sent in each round among equal genesis peers; about as many are received."""
    min_link_bps: float
    """Rounds do not wait for a peer whose link is slower."""
    frozen: FrozenFormat | None = None
    """The form of the frozen weights that these figures are for, if the peer trains an adapter."""
    memory_mode: MemoryMode | None = None
    """The memory mode that they are for, if the built-in trainer trains all weights."""
    placement: Placement = IN_MEMORY
    round_written_bytes: int = 0
    """Written in each round to the files that hold vectors."""
    without_files_bytes: int = 0
    """The free memory from which no vector lies in a file, in this memory mode."""

    @property
    def memory_bytes(self) -> int:
        """The machine's memory, for all of the peer's processes."""
        return self.node_bytes + self.shared_bytes + self.trainer_bytes

    def round_s(self, link_bps: float) -> float:
        """Seconds in which a link carries one round, both ways at the same time."""
        return 8 * self.round_bytes / link_bps


def needs_of(charter: Charter, choices: TrainerSetup = _ON_A_CPU) -> Needs:
    has_trainer, memory_mode = choices.has_trainer, choose_memory_mode(charter, choices)
    trainer = _trainer(charter, choices, memory_mode)
    placement = choose_placement(charter, _for_vectors(choices, trainer), has_trainer=choices.has_trainer)
    vectors = footprint(charter, placement, has_trainer=has_trainer)
    in_memory = footprint(charter, IN_MEMORY, has_trainer=has_trainer)
    peers, rule = max(2, len(charter.genesis.peers)), charter.deadlines
    round_bytes = round(round_traffic(charter, participants=peers, trainers=peers, owned=1 / peers, trains=True)[0])
    return Needs(
        parameters=charter.model.parameters,
        node_bytes=_NODE_BYTES + vectors.own_bytes,
        shared_bytes=vectors.shared_bytes,
        trainer_bytes=trainer.host_bytes,
        accelerator_bytes=trainer.accelerator_bytes,
        disk_bytes=_saved_bytes(charter, choices, memory_mode) + vectors.file_bytes,
        round_bytes=round_bytes,
        min_link_bps=rule.slowest_bps / _PATIENCE or 8 * round_bytes / rule.ceiling_s,
        frozen=choose_adapter_layout(charter, choices).form if charter.model.is_adapter and has_trainer else None,
        memory_mode=memory_mode if choices.is_built_in and not charter.model.is_adapter else None,
        placement=placement,
        round_written_bytes=vectors.written_bytes,
        without_files_bytes=math.ceil((_NODE_BYTES + trainer.host_bytes + in_memory.memory_bytes) / _USABLE),
    )


def available_memory_modes(charter: Charter, choices: TrainerSetup) -> tuple[MemoryMode, ...]:
    """The memory modes that such a peer has in this run, the fastest first."""
    is_plain = charter.training.mode == "diloco" and not (charter.model.is_adapter or choices.is_private)
    wants_parts = choices.split == "parts" and ranks_of(charter, choices) > 1
    if not is_plain or not choices.is_built_in or wants_parts:
        return ("float32",)
    streams = choices.on_accelerator and choices.found_kind != "mps" and shape_of(charter.model).is_chain
    return ("float32", "lean", "streamed") if streams else ("float32", "lean")


def choose_memory_mode(charter: Charter, choices: TrainerSetup) -> MemoryMode:
    """The memory mode that was asked for, if the peer has it; else the fastest that fits, or else the nearest miss."""
    memory_modes = available_memory_modes(charter, choices)
    if choices.memory_mode != "auto" and choices.memory_mode in memory_modes:
        return choices.memory_mode
    if len(memory_modes) == 1 or (choices.on_accelerator and not choices.device_bytes):
        return "float32"
    taken = {memory_mode: _trainer(charter, choices, memory_mode) for memory_mode in memory_modes}
    if choices.on_accelerator:
        # A memory mode may fill the device: a trainer whose memory runs out steps down.
        resident: list[MemoryMode] = [each for each in memory_modes if each != "streamed"]
        held: list[MemoryMode] = [each for each in resident if taken[each].accelerator_bytes <= choices.device_bytes]
        # Computing activations twice costs more than lean weights do. Shards are always checkpointed.
        shape, length = shape_of(charter.model), charter.training.sequence_length
        further_bytes = kept_bytes(shape, length) + shape.layers * _scores_bytes(charter, choices)
        free_bytes = min(choices.device_bytes, _free_bytes(choices))
        is_roomy = taken["float32"].accelerator_bytes + further_bytes <= _USABLE * free_bytes
        if "lean" in held and not (is_roomy or ("float32" in held and _shards_float32(charter, choices))):
            held = ["lean"]
        memory_modes = tuple(held) or memory_modes[-1:]
    # Files wear the disk for as long as the run lasts, which is worse than the lean mode.
    for placement in (IN_MEMORY, IN_FILES):
        for memory_mode in memory_modes:
            left_bytes = _for_vectors(choices, taken[memory_mode])
            if left_bytes is None or footprint(charter, placement, has_trainer=True).memory_bytes <= left_bytes:
                return memory_mode
    return min(memory_modes, key=lambda memory_mode: taken[memory_mode].host_bytes)


def headroom_bytes(charter: Charter, choices: TrainerSetup) -> int:
    """The accelerator's memory to leave free: a tenth on a shared machine, and on a Mac all that the host needs."""
    memory_mode = choose_memory_mode(charter, choices)
    left_bytes = _free_bytes(choices) - _trainer(charter, choices, memory_mode).accelerator_bytes
    for_host = (choices.found_kind == "mps") * (left_bytes - max(0, spare_memory_bytes(charter, choices, memory_mode)))
    # Never more than half of what the smallest step leaves, or a run that fits the card would wait for ever.
    return max(0, for_host, choices.is_shared * min(choices.device_bytes // 10, left_bytes // 2))


def _free_bytes(choices: TrainerSetup) -> int:
    """Of the accelerator, before the driver took its part."""
    return choices.device_free_bytes + DRIVER_BYTES if choices.device_free_bytes else choices.device_bytes


def fallback_memory_modes(charter: Charter, choices: TrainerSetup) -> tuple[MemoryMode, ...]:
    """The memory modes that a running trainer may step down to: the node's vectors stay where they are."""
    memory_modes, needs = available_memory_modes(charter, choices), needs_of(charter, choices)
    if choices.memory_mode != "auto" or needs.memory_mode is None or is_sharded(charter, choices):
        return ()
    has_memory = not choices.memory_bytes or spare_memory_bytes(charter, choices, "streamed") >= 0
    may_stream = has_memory and ranks_of(charter, choices) == 1
    return tuple(
        memory_mode
        for memory_mode in memory_modes[memory_modes.index(needs.memory_mode) + 1 :]
        if memory_mode != "streamed" or may_stream
    )


def spare_memory_bytes(charter: Charter, choices: TrainerSetup, memory_mode: MemoryMode) -> int:
    """The memory that the peer may still take once its trainer is in this memory mode; negative if it lacks some."""
    planned = needs_of(charter, choices)
    beside_bytes = planned.node_bytes + planned.shared_bytes
    return choices.memory_bytes - beside_bytes - _trainer(charter, choices, memory_mode).host_bytes


def choose_adapter_layout(charter: Charter, choices: TrainerSetup) -> AdapterLayout:
    """The best way to hold an adapter run's model that fits, or else the smallest."""
    forms: tuple[FrozenFormat, ...] = ("bf16", "nf4") if choices.frozen == "auto" else (choices.frozen,)
    # On a CPU bf16 only halves the time, which is not worth the loss that it causes in models of another type.
    is_bf16 = choices.has_bf16 and (choices.on_accelerator or charter.model.dtype == "bfloat16")
    passes = (True,) if choices.on_accelerator else (False, True)
    ways = [AdapterLayout(form, "bf16" if is_bf16 else "fp32", twice) for form in forms for twice in passes]

    def fits(way: AdapterLayout) -> bool:
        host_bytes, accelerator_bytes = trainer_memory.adapter_peak(charter, choices, way)
        fits_card = accelerator_bytes <= _USABLE * (choices.device_free_bytes or choices.device_bytes)
        if choices.on_accelerator and choices.found_kind != "mps":
            return fits_card
        beside_bytes = _NODE_BYTES + footprint(charter, IN_MEMORY, has_trainer=True).memory_bytes
        return fits_card and beside_bytes + host_bytes + accelerator_bytes <= _USABLE * choices.memory_bytes

    return next(filter(fits, ways), ways[-1])


def is_sharded(charter: Charter, choices: TrainerSetup) -> bool:
    """Whether each rank gets a part of the model (FSDP). By default it does if the whole does not fit one device."""
    return choose_memory_mode(charter, choices) == "float32" and _shards_float32(charter, choices)


def _shards_float32(charter: Charter, choices: TrainerSetup) -> bool:
    if ranks_of(charter, choices) == 1 or charter.model.is_adapter:
        return False
    if choices.split != "auto":
        return choices.split == "parts"
    whole_bytes = trainer_memory.float32_peak(charter, choices, is_sharded=False).accelerator_bytes
    return whole_bytes > _USABLE * (choices.device_free_bytes or choices.device_bytes)


def _scores_bytes(charter: Charter, choices: TrainerSetup) -> int:
    scores = shape_of(charter.model).heads * charter.training.sequence_length**2
    return _SCORE_BYTES * scores if choices.found_kind == "mps" and choices.is_built_in else 0


def _trainer(charter: Charter, choices: TrainerSetup, memory_mode: MemoryMode) -> PeakMemory:
    host_bytes, card_bytes = _in_two_memories(charter, choices, memory_mode)
    card_bytes += 2 * _scores_bytes(charter, choices)  # with their gradient
    is_unified = choices.found_kind == "mps" and card_bytes > 0  # a Mac has one memory, and one allowance for a driver
    return PeakMemory(host_bytes + is_unified * (card_bytes - DRIVER_BYTES), card_bytes)


def _in_two_memories(charter: Charter, choices: TrainerSetup, memory_mode: MemoryMode) -> PeakMemory:
    if not choices.has_trainer:
        return PeakMemory(0, 0)
    if choices.is_gateway:
        return trainer_memory.gateway_peak(charter)
    if charter.model.is_adapter:
        return trainer_memory.adapter_peak(charter, choices, choose_adapter_layout(charter, choices))
    match memory_mode:
        case "float32":
            return trainer_memory.float32_peak(charter, choices, is_sharded=_shards_float32(charter, choices))
        case "lean":
            return trainer_memory.lean_peak(charter, choices)
        case "streamed":
            return trainer_memory.streamed_peak(charter, choices)


def _for_vectors(choices: TrainerSetup, trainer: PeakMemory) -> int | None:
    """The memory that is left for the node's vectors; None if unknown."""
    return round(_USABLE * choices.memory_bytes) - _NODE_BYTES - trainer.host_bytes if choices.memory_bytes else None


def _saved_bytes(charter: Charter, choices: TrainerSetup, memory_mode: MemoryMode) -> int:
    """The state folder's files that outlast the peer."""
    parameters, fragments = charter.model.parameters, charter.training.fragments
    state, result = state_bytes(charter.outer), result_bytes(charter.reduce)
    states = choices.checkpoints + 1 + charter.model.is_from_folder
    # All results since the last checkpoint stay, and two rounds may pass while the next one is written.
    replayed = write_budget.checkpoint_rounds(charter, state * parameters, result * parameters / fragments) + 2
    results = max(KEPT_RESULTS, choices.has_trainer * replayed / fragments)
    # Besides states and results: the residual in int8, and the Shared Base as a model. A bootstrap node has state 0.
    disk = states * state + results * result + _KEPT_BYTES + FLOAT_BYTES
    if not choices.has_trainer:
        return _LOGS_BYTES + round(disk * parameters)
    disk += inner_state_bytes(charter, choices, memory_mode)
    disk += choices.is_gateway * FLOAT_BYTES / fragments  # the weights that its job last gave
    return _LOGS_BYTES + round(disk * parameters) + charter.model.adapter.frozen_bytes


def round_traffic(
    charter: Charter, *, participants: float, trainers: float, owned: float, trains: bool
) -> tuple[float, float]:
    """The bytes that a peer sends and receives in one all-reduce.

    Args:
        seats, trainers: all peers of its group, and those with updates; the peer itself counts.
        owned: the share of the chunks that it averages.
    """
    elements = charter.model.parameters / charter.training.fragments
    part = _MASKED_BYTES if isinstance(charter.aggregation, SecureSum) else part_bytes(charter.reduce)
    result = result_bytes(charter.reduce)
    sent = trains * (1 - owned) * part + owned * (participants - 1) * result
    received = owned * (trainers - trains) * part + (1 - owned) * result
    return elements * sent, elements * received
