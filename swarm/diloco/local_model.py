"""Moves weights between a training loop's model and the vectors that it shares with its node.

`SwarmOptimizer` decides when to make an update or to load a new Shared Base (*base*), and `LocalModel` does that work.
In the charter's mode `diloco`, the update is the change of the weights (`inner_steps.py`). In mode `gradient`, it is
the mean of the steps' gradients (`gradients.py`). Buffers take part too if the charter includes them (`buffers.py`).

A *rank* is one of the trainer's processes, of which there is one for each device. A *fragment* is the part of the model
that one round averages. Shapes: N elements of the whole model, F of a fragment.
"""

from collections.abc import Generator, Mapping
from contextlib import contextmanager

import torch
from torch import nn

from swarm.charter.manifest import Training
from swarm.diloco.buffers import Buffers
from swarm.diloco.gradients import GradientSum
from swarm.diloco.inner_steps import InnerSteps, copy_from_first
from swarm.diloco.parameters import drop_gathered_weights
from swarm.diloco.ranks import Ranks
from swarm.diloco.scoring import temporarily_load
from swarm.errors import ModelError
from swarm.node.training.messages import (
    Base,
)
from swarm.node.training.shared_vectors import SharedVectors
from swarm.node.training.short_updates import UnsentSteps
from swarm.vector.flatten import check_length, schema, schema_digest, tensor_spans, write_spans
from swarm.vector.grid import Fragments, Grid, Readable
from swarm.vector.stored import StoredVector


class LocalModel:
    """One rank's model, together with the newest base and the work that is in no update yet.

    Args:
        module: The model that the loop trains.
        named: The tensors that form the run's vector.
        buffers: The model's buffers.
        shared: The memory through which bases and updates are exchanged with the node.
        training: The charter's training settings.
        chunk_elements: The charter's chunk size, by which the model is cut into fragments.
        ranks: This process's place among the trainer's ranks.

    Raises:
        ModelError: The run's mode does not support several ranks.
    """

    def __init__(
        self,
        module: nn.Module,
        *,
        named: Mapping[str, torch.Tensor],
        buffers: Buffers,
        shared: SharedVectors,
        training: Training,
        chunk_elements: int,
        ranks: Ranks,
    ) -> None:
        self.module = module
        self._named = named
        self._buffers = buffers
        self._shared = shared
        self._ranks = ranks
        self._has_waited = training.waits
        """Whether the loop was to wait after its last update."""
        self._is_secure = False
        self.is_in_transition = False
        """Whether the weights are being exchanged, or an exception has cut that short. They give no update then."""

        self.weights = tensor_spans(named)
        """Each tensor, with its position in the run's vector."""
        self._replicated = [span for span in self.weights if not span.is_shard]
        """The parameters that every rank has in full. Only the first rank computes their update."""
        own_weights = self.weights if ranks.is_first else [span for span in self.weights if span.is_shard]
        if ranks.count > 1 and training.mode == "gradient":
            raise ModelError("runs of mode `gradient` are for one device: start one rank (`join --devices 1`)")

        self.gradients: GradientSum | None = None
        """The work for the next update in mode `gradient`, which the optimizer sets."""
        model_grid = Grid(shared.grid.elements, chunk_elements)
        self.fragments = Fragments(model_grid, training.fragments, training.fragment_layout)
        self.base_N = StoredVector.zeros(shared.grid, shared.bases)
        """The newest base, which is borrowed from the node."""
        self.inner_steps = InnerSteps(own_weights, self.base_N, self.fragments)
        self._unsent_steps = UnsentSteps(self.fragments.count)

    def schema_digest(self) -> str:
        """Return the digest of the tensors' names and shapes, which the node compares with the charter's."""
        return schema_digest(schema(self._named.items()))

    # --- making updates -----------------------------------------------------------------------------------------------

    @property
    def sums_gradients(self) -> bool:
        """Whether the run is in mode `gradient`."""
        return self.gradients is not None

    def fragment_steps(self, round_number: int, steps: int) -> int:
        """Return the steps in a round's update, given the `steps` since the last update of any fragment."""
        return self._unsent_steps.count(self.fragments.of_round(round_number), steps)

    def write_update(self, round_number: int, steps: int, *, waits: bool) -> None:
        """Write this rank's part of a round's update to the shared vector.

        Args:
            steps: The inner steps since the last update.
            waits: Whether the loop makes no further step until the next base arrives.
        """
        update_F = self._shared.update_F
        self._buffers.read()
        if steps:
            self._buffers.warn_of_unshared()

        fragment = self.fragments.of_round(round_number)
        self._unsent_steps.note_update(fragment, steps)
        self._has_waited = waits
        if self.gradients is not None:
            self.gradients.write_update(update_F, steps, self.base_N)
            return

        self.is_in_transition = True
        self.inner_steps.take_update(fragment, update_F, keeps_training=not waits)
        # Running statistics remember earlier batches, which must not be in the next secure sum too.
        if self._is_secure and not waits:
            self.inner_steps.reset_statistics(fragment)
            self._buffers.write()
        self.is_in_transition = False

    # --- loading bases ------------------------------------------------------------------------------------------------

    def load_base(self, base: Base, *, previous_round: int, steps: int) -> None:
        """Load a new base into the model, keeping the steps that are in no update yet if the node allows that.

        Args:
            base: The node's message.
            previous_round: The round that the loop has trained for so far, or 0 before the first base.
            steps: The inner steps since the last update.
        """
        self.is_in_transition = True
        self.base_N = self._shared.base(base.table)
        check_length(self._named, self.base_N)
        drop_gathered_weights(self.module)
        self._is_secure = base.is_secure
        if not base.keeps_steps:
            self._unsent_steps.clear()

        # With several fragments, even a trainer that has waited holds unsent steps in the other fragments.
        has_unsent_steps = steps > 0 or (previous_round > 0 and self.fragments.count > 1)
        if base.keeps_steps and has_unsent_steps and not self.sums_gradients:
            changed_fragments = self.fragments.changed(previous_round, base.round - 1)
            self._buffers.read()
            self.inner_steps.follow(self.base_N, changed_fragments)
            copy_from_first(self._replicated, self._ranks)
            # Running statistics are measurements, so adding their change to a base that has made the same change would
            # overshoot. A trainer that has waited has no such change, and takes the base's statistics so that its last
            # ones do not recur in a second secure sum.
            self._buffers.write(statistics=self._has_waited and not steps)
        else:
            self.inner_steps.begin(self.base_N)
            # On later ranks, `inner_steps` covers only the sharded parameters.
            write_spans(self.base_N, () if self._ranks.is_first else self._replicated)
            self._buffers.write()
        self.is_in_transition = False

    def restore_base(self) -> None:
        """Load the newest base into the model, discarding all changes since."""
        drop_gathered_weights(self.module)
        write_spans(self.base_N, self.weights)
        self._buffers.write()

    @contextmanager
    def temporarily_load(self, base_N: Readable) -> Generator[nn.Module]:
        """Let the model hold `base_N` instead of its own weights for the duration of a `with` block."""
        self.is_in_transition = True
        try:
            with temporarily_load(self.module, self.weights, base_N, self._buffers) as module:
                yield module
        finally:
            self.is_in_transition = False
