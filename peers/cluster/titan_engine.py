"""Presents a torchtitan trainer's model to a gateway: converts its tensors' names, and computes losses with it.

The gateway is the Tapestry peer that represents this job (`job.py`). It knows tensors by Hugging Face's names. An
*adapter* here is torchtitan's `state_dict_adapter`, which converts between those and torchtitan's *native* names.

The gateway also asks for losses, as means over *pieces*: token positions, or calls of the validator's loss function.
torchtitan returns only a total. So its own forward pass runs, with a loss function that also sums up each piece.

Shapes: B sequences of L tokens, a vocabulary of V.
"""

# torchtitan pins other packages than Tapestry does, so it is only in the job's environment.
# pyright: reportMissingImports=false

from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import Shard
from torchtitan.components.loss import IGNORE_INDEX, compute_logprobs
from torchtitan.tools.logging import logger

from .boxes import local_shard
from .engine import Engine, Layer
from .job import GatewayError

_MAX_PIECES = 4096
_HEAD = "lm_head.weight"


class TitanEngine(Engine):
    """The engine of a torchtitan trainer, which converts between torchtitan's tensors and Hugging Face's.

    It converts one block at a time, because a state dict gathers every fused attention matrix on every rank.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        config = trainer.config
        if config.model_spec.state_dict_adapter is None:
            raise GatewayError("the model's spec needs a state_dict_adapter, which knows Hugging Face's names")
        self._adapter = config.model_spec.state_dict_adapter(trainer.model_config, None)
        find_experts = getattr(self._adapter, "_caculate_indices_from_placements", None)  # torchtitan's spelling
        if find_experts:
            self._adapter._caculate_indices_from_placements = partial(_find_experts_under_hsdp, find_experts)

        # Experts always compute in bfloat16.
        has_experts = any(getattr(layer, "moe", None) for layer in trainer.model_config.layers)
        super().__init__(
            trainer.model_parts,
            list(trainer.optimizers),
            token_losses=self._token_losses,
            held_out=self._held_out if config.validator.enable else None,
            precision="bfloat16" if has_experts else config.training.mixed_precision_param,
        )

        self._foreign_biases: list[Tensor] = []
        """torchtitan's expert biases that the run's model does not have."""
        children = [child for part in self.parts for child in part.named_children()]
        outside_blocks = {f"{name}.": module for name, module in children if name != "layers"}
        self._layers = {"": self._make_layer(outside_blocks)}
        for part in self.parts:
            for name, block in part.get_submodule("layers").named_children():
                self._layers[name] = self._make_layer({f"layers.{name}.": block})
        if self._foreign_biases:
            logger.warning("The run's model has no expert bias, so torchtitan's stays zero and balances no load.")

    def layers(self) -> dict[str, Layer]:
        return self._layers

    def settle(self) -> None:
        self._trainer.checkpointer.maybe_wait_for_staging()
        super().settle()

    def clear_expert_biases(self) -> None:
        """Zero the biases that the run lacks. With them, experts would learn from tokens that it routes elsewhere."""
        for bias in self._foreign_biases:
            bias.zero_()

    def _make_layer(self, modules: dict[str, nn.Module]) -> Layer:
        """Return the layer for some modules, which are given by the prefix of their tensors' names."""

        def read_native() -> dict[str, Tensor]:
            tensors: dict[str, Tensor] = {}
            for prefix, module in modules.items():
                module.state_dict(destination=tensors, prefix=prefix, keep_vars=True)
            return tensors

        def from_hf(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
            # With tied embeddings an adapter insists on a head, so it gets an empty one, which no block takes.
            return self._adapter.from_hf({_HEAD: torch.empty(0)} | tensors)

        def write(tensors: dict[str, Tensor]) -> None:
            native = {key: tensor for key, tensor in from_hf(tensors).items() if key != _HEAD or _HEAD in tensors}
            for prefix, module in modules.items():
                state = {key.removeprefix(prefix): tensor for key, tensor in native.items() if key.startswith(prefix)}
                unknown = module.load_state_dict(state, strict=False).unexpected_keys
                if unknown:
                    raise GatewayError(f"the state_dict_adapter makes {prefix}{unknown[0]}, which the model lacks")

        # Adapters silently skip unknown names, which a round trip reveals.
        initial = read_native()
        skipped = initial.keys() - from_hf(self._adapter.to_hf(initial)).keys()
        for key in sorted(skipped):
            if initial[key].requires_grad:
                raise GatewayError(f"the job trains {key}, which its state_dict_adapter does not convert")
            if "expert_bias" in key:
                self._foreign_biases.append(initial[key])

        trained = self._adapter.to_hf({key: tensor for key, tensor in initial.items() if tensor.requires_grad})
        return Layer(lambda: self._adapter.to_hf(read_native()), set(trained), write)

    def _token_losses(self, tokens: Tensor) -> Tensor:
        """Return the loss of each token after the first."""
        trainer = self._trainer
        training = trainer.config.training
        scored = len(tokens) - 1
        if scored > training.seq_len:
            raise ValueError(f"its sequences are too short: set --training.seq_len to at least {scored}")

        # Pad the tokens to a training batch, because pipeline stages and compiled code expect that shape.
        padded = nn.functional.pad(tokens, (0, training.seq_len - scored)).to(trainer.device)
        micro_batches = trainer.num_pipeline_parallel_microbatches
        rows = training.local_batch_size // micro_batches
        positions_BL = torch.arange(training.seq_len).repeat(rows, 1).to(trainer.device)

        # Positions stand in for the labels, so they reach the loss in the order of chunks and context parallelism.
        with replace_attribute(trainer, "ntokens_seen", 0):
            batch = {"input": padded[positions_BL], "positions": positions_BL}
            inputs, labels, extra = trainer.post_dataloading_process(batch, positions_BL.clone())

        def forward() -> None:
            with trainer.train_context():
                if trainer.parallel_dims.pp_enabled:
                    trainer.pp_schedule.eval(
                        arg_mbs=[(inputs,)] * micro_batches if trainer.pp_has_first_stage else None,
                        kwarg_mbs=[extra] * micro_batches,
                        target_mbs=[labels] * micro_batches if trainer.pp_has_last_stage else None,
                        return_outputs=False,
                    )
                else:
                    trainer.loss_fn(self.parts[0](inputs, **extra), labels)

        def piece_per_position(label_positions_BL: Tensor) -> tuple[Tensor, Tensor]:
            return padded[label_positions_BL + 1], label_positions_BL

        return self._mean_losses(forward, training.seq_len, piece_per_position)[:scored]

    def _held_out(self) -> Tensor:
        """Run torchtitan's validator, and return the mean loss of each call of its loss function."""
        trainer = self._trainer
        calls = count()

        def validate() -> None:
            trainer.validator.validate(trainer.model_parts, trainer.step)

        def piece_per_call(labels_BL: Tensor) -> tuple[Tensor, Tensor]:
            return labels_BL, torch.full_like(labels_BL, next(calls) % _MAX_PIECES)

        return self._mean_losses(validate, _MAX_PIECES, piece_per_call)

    def _mean_losses(
        self, forward: Callable[[], None], pieces: int, classify: Callable[[Tensor], tuple[Tensor, Tensor]]
    ) -> Tensor:
        """Run `forward` with a recording loss function, and return each non-empty piece's mean loss over all ranks.

        Args:
            classify: Turns labels into each token's target, and the number of the piece that it counts for.
        """
        totals = torch.zeros(2, pieces, dtype=torch.float64, device=self._trainer.device)
        sums, counts = totals

        def recording_loss(logits_BLV: Tensor, labels_BL: Tensor, **_: object) -> Tensor:
            targets_BL, pieces_BL = classify(local_shard(labels_BL))
            losses_BL = -compute_logprobs(logits_BLV, targets_BL)  # gathers the vocabulary under loss parallelism
            sums.index_add_(0, pieces_BL.flatten(), losses_BL.flatten().double())
            counts.index_add_(0, pieces_BL.flatten(), (targets_BL != IGNORE_INDEX).flatten().double())
            return losses_BL.sum()

        loss = self._trainer.loss_fn
        plain_loss = getattr(loss, "loss_fn", loss)  # a chunked loss wraps the plain one
        with replace_attribute(plain_loss, "fn", recording_loss):
            forward()
        dist.all_reduce(totals)
        return (sums / counts)[counts > 0].cpu()


def _find_experts_under_hsdp(find: Callable[..., Any], *, dtensor_placements: Any, **others: Any) -> Any:
    """Call an adapter's search for this rank's experts, which would fail on HSDP's replicated placement.

    A shard of another dimension selects the same experts.
    """
    placements = [Shard(1) if placement.is_replicate() else placement for placement in dtensor_placements]
    return find(dtensor_placements=placements, **others)


@contextmanager
def replace_attribute(owner: object, name: str, value: object) -> Generator[None]:
    """Replace an attribute for the duration of the context."""
    original = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, original)
