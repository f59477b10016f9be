"""Scores the run's replay corpus under differential privacy, where the trainer has no `InnerStep` for a `HeldOutText`.

The text is open, and the Shared Base depends on private examples only through noisy updates, so no budget is spent.

Shapes: H held-out sequences of L tokens each, plus the token to predict; S scored sequences.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from peers.data.masks import begins_document, is_target
from peers.training.context import TrainerContext
from peers.training.held_out import choose_sequences
from peers.training.sequence_scoring import Passes, SequenceScorer, sample_digest
from swarm.diloco.evaluation import Measurement
from swarm.telemetry.scores import MAX_NAME_CHARACTERS


class PrivateReplayText:
    """Held-out sequences that are scored in the passes of private training. Each sequence is one example."""

    def __init__(self, context: TrainerContext, passes: Passes, tokens_HL: NDArray[np.int64], sequences: int) -> None:
        tokens_SL = choose_sequences(tokens_HL, sequences).copy()
        if context.reading.bos is not None:  # as in `after_bos`
            tokens_SL[~begins_document(tokens_SL[:, 0]), 0] = context.reading.bos
        self._targets_S = is_target(tokens_SL[:, 1:]).sum(1)
        self._digest = sample_digest(list(tokens_SL))
        self._scorer = SequenceScorer("the replay corpus", list(tokens_SL), passes, context.end.send)

    def measure(self, model: Any, *, name: str, dataset: str, language: str) -> Measurement | None:
        """Return each sequence's loss per target with these labels, or None if memory is too short."""
        nats_S = self._scorer.nats_of(model)
        if nats_S is None:
            return None
        return Measurement(
            name=name[:MAX_NAME_CHARACTERS],
            values=(nats_S / self._targets_S).tolist(),
            weights=self._targets_S.tolist(),
            kind="loss",
            language=language,
            dataset=dataset,
            sample=self._digest,
        )
