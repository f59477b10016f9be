"""Keeps a loop's local parameters (`local_parameters.py`) across restarts, rollbacks and divergence.

No Shared Base can bring them back, so the keeper remembers their values whenever a base arrives. It also writes them to
the state folder then, as far as `SaveSchedule` allows, and always when the loop ends.

    restart      the stored values replace those of the model
    rollback     they stay as they are, because they are not part of any round
    divergence   they return to their values at the last base, and values that are not finite are never stored
    withdrawal   they are erased, because they have seen the data and would pass it on to the shared gradients

The optimizer's state is not stored. It belongs to the loop's own checkpoints, as does that of the shared parameters.

A trainer has one process, or *rank*, for each device. All ranks make the same calls. The file has whole tensors, so the
number of ranks may change between two starts.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save
from torch import Tensor, nn

from swarm.charter.manifest import Charter
from swarm.clock import process_s
from swarm.diloco.local_parameters import LocalParameters, list_names
from swarm.diloco.parameters import drop_gathered_weights
from swarm.diloco.ranks import Ranks
from swarm.errors import StateError, disk_errors, first_line
from swarm.node.training.messages import Base, Stop
from swarm.storage.disk import remove_half_written, replace_file, require_free_space
from swarm.storage.local_folder import PARAMETERS_NAME, erase_local_parameters, local_folder
from swarm.storage.save_schedule import SaveSchedule
from swarm.storage.shared_base import set_aside
from swarm.storage.write_budget import save_interval_s
from swarm.vector.flatten import tensor_spans
from swarm.versioning import serialization

_METADATA_KEY = "tapestry_local"
_OWNER_ONLY_FILE = 0o600
_OWNER_ONLY_FOLDER = 0o700


class _Metadata(msgspec.Struct, frozen=True, kw_only=True):
    """What the file's header says about its values."""

    round: int
    """The round of the newest base that they have been trained with."""
    withdrawals: int
    """The withdrawals of data that the state folder had seen before they were trained."""


class LocalKeeper:
    """Looks after the local parameters of one rank's model.

    Args:
        state: The peer's state folder.
        warn: Shows a warning to the user.
    """

    def __init__(
        self,
        model: nn.Module,
        local: LocalParameters,
        *,
        state: Path,
        charter: Charter,
        ranks: Ranks,
        warn: Callable[[str], None],
    ) -> None:
        self._model = model
        self._slots = local.slots()
        self._state = state
        self._path = local_folder(state) / PARAMETERS_NAME
        self._ranks = ranks
        self._warn = warn

        self._remembered: dict[str, Tensor] = {}
        """This rank's part of each tensor at the last base, on the CPU."""
        self._restored_names: set[str] = set()
        self._round: int | None = None
        """The round of the newest base, or None before the first."""
        self._withdrawals = 0

        size_bytes = sum(tensor.numel() * tensor.element_size() for tensor in self._kept_tensors().values())
        self._schedule = SaveSchedule(save_interval_s(charter, size_bytes), process_s())

    def on_base(self, base: Base) -> bool:
        """Follow the run to a new base. Return whether the parameters had diverged, and have been taken back.

        Raises:
            StateError: This is the first base, and the stored file is damaged.
        """
        base_round = base.round - 1
        if self._round is None:
            self._start(base_round, base.account.withdrawals)
            return False

        is_rollback = base_round < self._round
        if is_rollback:
            self._warn_of_rollback(base_round)
        self._round = base_round

        # Apart from rollbacks, the node asks for a fresh optimizer only after an update that has diverged.
        has_diverged = not self._are_finite() or (base.is_fresh and not is_rollback)
        if has_diverged:
            self._warn("training has diverged, so the local parameters return to their values at the last Shared Base")
            self.revert()
            return True

        self._remember()
        if self._ranks.broadcast(self._schedule.is_due(process_s())):
            self._save()
        return False

    def on_stop(self, stop: Stop) -> None:
        """Store the final values, or load the stored ones if the peer had finished before this loop began."""
        if self._round is None:
            self._start(stop.round, stop.account.withdrawals)
        else:
            self._round = stop.round
            self.on_end()

    def on_end(self) -> None:
        """Store the final values."""
        if self._are_finite():
            self._remember()
        else:
            self.revert()
        self._save()

    def revert(self) -> None:
        """Give the parameters the values that they had at the last base, or at the end."""
        tensors = self._kept_tensors()
        for name, values in self._remembered.items():
            _own_part(tensors[name]).copy_(values)

    def _kept_tensors(self) -> dict[str, Tensor]:
        """Return the tensors that are worth keeping: all except parameters that have been frozen all along."""
        drop_gathered_weights(self._model)  # FSDP puts temporary copies in place of its parameters
        return {
            name: slot.tensor
            for name, slot in self._slots.items()
            if slot.is_buffer or slot.tensor.requires_grad or name in self._remembered or name in self._restored_names
        }

    def _remember(self) -> None:
        self._remembered = {name: _copy_to_cpu(_own_part(tensor)) for name, tensor in self._kept_tensors().items()}

    def _are_finite(self) -> bool:
        """Return whether the values are usable on all ranks. A buffer may hold infinities, as a mask does."""
        has_fault = False
        for name, tensor in self._kept_tensors().items():
            values = _own_part(tensor)
            faults = values.isnan() if self._slots[name].is_buffer else ~values.isfinite()
            has_fault = has_fault or bool(faults.any())
        return not self._ranks.any(condition=has_fault)

    def _warn_of_rollback(self, base_round: int) -> None:
        self._warn(
            f"the run is back at round {base_round}, and the local parameters keep what they have learnt since, also "
            f"from the abandoned rounds. To start them afresh, stop this loop and delete {self._path.parent}"
        )

    # --- the file -----------------------------------------------------------------------------------------------------

    def _start(self, base_round: int, withdrawals: int) -> None:
        """Load the stored values if there are any that may be used, and prepare the folder."""
        self._round = base_round
        self._withdrawals = withdrawals
        stored, metadata = _read_file(self._path)
        self._ranks.wait()  # all ranks have read the file before the first one changes it

        # A withdrawal erases the file, but a backup may have brought it back.
        is_withdrawn = metadata is not None and metadata.withdrawals < withdrawals
        if is_withdrawn:
            self._warn("data has been withdrawn since the local parameters were stored, so they start afresh")
            stored = {}
        elif metadata is not None:
            # A node that stops before its first round reports no withdrawals, and the file must not fall back to that.
            self._withdrawals = metadata.withdrawals
            if base_round < metadata.round:
                self._warn_of_rollback(base_round)

        unused = self._restore(stored)
        self._remember()
        if unused:
            self._warn(
                f"the stored local parameters include {list_names(unused)}, which this model does not have as local "
                f"in that shape. The old file is kept in {self._path.parent}"
            )

        if self._ranks.is_first:
            try:
                self._prepare_folder(is_withdrawn=is_withdrawn, has_unused=bool(unused))
            except StateError as error:
                self._warn(f"the local parameters may not survive a restart: {error}")
        if unused:
            self._save()

    def _restore(self, stored: Mapping[str, Tensor]) -> list[str]:
        """Copy stored tensors into the model, and return the names of those that it has no place for."""
        drop_gathered_weights(self._model)
        unused: list[str] = []
        for name, values in stored.items():
            slot = self._slots.get(name)
            if slot is None or slot.tensor.shape != values.shape:
                unused.append(name)
                continue

            for span in tensor_spans({name: slot.tensor}):
                span.tensor.copy_(values.flatten()[span.start : span.stop].view(span.tensor.shape))
            self._restored_names.add(name)
        return sorted(unused)

    def _prepare_folder(self, *, is_withdrawn: bool, has_unused: bool) -> None:
        if is_withdrawn:
            erase_local_parameters(self._state)
        folder = self._path.parent
        with disk_errors(folder):
            folder.parent.mkdir(mode=_OWNER_ONLY_FOLDER, parents=True, exist_ok=True)
            folder.mkdir(mode=_OWNER_ONLY_FOLDER, exist_ok=True)
            remove_half_written(folder)
            if has_unused:
                set_aside(self._path)

    def _save(self) -> None:
        """Write the remembered values, which the model must still hold. A failure is only a warning."""
        assert self._round is not None, "the keeper has started"
        began_s = process_s()
        whole = dict(self._remembered)
        for name, tensor in self._kept_tensors().items():
            if _is_sharded(tensor):
                sharded: Any = tensor.detach()
                gathered = sharded.full_tensor()  # every rank takes part in this
                if self._ranks.is_first:
                    whole[name] = _copy_to_cpu(gathered)
        if not self._ranks.is_first:
            return

        metadata = _Metadata(round=self._round, withdrawals=self._withdrawals)
        data = save(whole, {_METADATA_KEY: serialization.to_json(metadata).decode()})
        try:
            # The folder is not created here, so that what a withdrawal has erased beside a running loop stays erased.
            require_free_space(self._path, len(data))
            replace_file(self._path, [data], mode=_OWNER_ONLY_FILE)
        except StateError as error:
            self._warn(f"the local parameters were not stored, so a restart would lose their latest steps: {error}")
            self._schedule.note_failed(process_s())
        else:
            self._schedule.note_saved(began_s, process_s())


def _read_file(path: Path) -> tuple[dict[str, Tensor], _Metadata | None]:
    """Return the stored tensors and their metadata, which is None without a file. Raises StateError."""
    try:
        if not path.exists():
            return {}, None
        with safe_open(path, "pt", backend="pread") as file:
            metadata = msgspec.json.decode((file.metadata() or {}).get(_METADATA_KEY, ""), type=_Metadata)
            return {name: file.get_tensor(name) for name in file.offset_keys()}, metadata
    except (OSError, SafetensorError, msgspec.DecodeError) as error:
        raise StateError(
            f"the local parameters in {path} cannot be read ({first_line(error)}): restore that file from a backup, "
            "or delete it to start them afresh"
        ) from None


def _is_sharded(tensor: Tensor) -> bool:
    return hasattr(tensor, "to_local")


def _own_part(tensor: Tensor) -> Tensor:
    """Return this rank's values of a tensor, outside of autograd."""
    detached: Any = tensor.detach()
    return detached.to_local() if _is_sharded(tensor) else detached


def _copy_to_cpu(tensor: Tensor) -> Tensor:
    return tensor.to("cpu", copy=True, memory_format=torch.contiguous_format)
