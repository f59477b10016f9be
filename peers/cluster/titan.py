"""Runs an unmodified torchtitan 0.3.0, and obeys a gateway between its steps. With a copy of this folder on the path,

    torchrun ... -m torchtitan.train --module llama3 --config llama3_70b            becomes
    torchrun ... -m cluster.titan FOLDER --module llama3 --config llama3_70b

The run's learning rate replaces the schedule. The job ends with the run, or after its own `training.steps`.

The gateway is the Tapestry peer that represents this job (`job.py`). It knows tensors by Hugging Face's names. An
*adapter* here is torchtitan's `state_dict_adapter`, which converts between those and torchtitan's *native* names.
Losses are reported as means over *pieces*, which are token positions or calls of the validator's loss function.

Shapes: B sequences of L tokens, a vocabulary of V.
"""

# torchtitan pins other packages than Tapestry does, so it is only in the job's environment.
# pyright: reportMissingImports=false

import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import Shard
from torchtitan import train
from torchtitan.components.loss import IGNORE_INDEX, compute_logprobs
from torchtitan.models.common.decoder import Decoder
from torchtitan.tools.logging import logger
from torchtitan.trainer import Trainer

from .batches import Batches
from .engine import Engine, Layer, local_shard
from .job import Gateway, GatewayError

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
        with _replaced(trainer, "ntokens_seen", 0):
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
        with _replaced(plain_loss, "fn", recording_loss):
            forward()
        dist.all_reduce(totals)
        return (sums / counts)[counts > 0].cpu()


def train_in_run(trainer: Any, train_alone: Callable[[], None], folder: Path) -> None:
    """Run torchtitan's own loop, `train_alone`, as the job of a gateway's folder. Raises GatewayError.

    torchtitan has no callbacks, so this wraps methods of its trainer.
    """
    engine = TitanEngine(trainer)
    dims = trainer.parallel_dims
    forward_backward = trainer.forward_backward_step
    has_steps_left = trainer.should_continue_training
    batches = _take_over_loader(trainer)
    # For each pass of the current step: the tokens of the whole step, and this rank's share of their mean loss.
    passes: list[tuple[Tensor, Tensor]] = []

    def recorded_pass(**batch: Any) -> Tensor:
        loss = forward_backward(**batch)
        passes.append((batch["global_valid_tokens"], local_shard(loss).float().sum()))
        return loss

    def report_step() -> None:
        # Only the last pipeline stage has a loss, and each rank of a tensor-parallel group has the same one.
        has_loss = not dims.pp_enabled or trainer.pp_has_last_stage
        loss = torch.stack([share for _, share in passes]).sum() * (1 if has_loss else 0) / dims.tp
        dist.all_reduce(loss)
        step_tokens, _ = passes[0]
        gateway.count_step(int(step_tokens), float(loss), batches.position)
        passes.clear()

    def should_continue() -> bool:
        engine.clear_expert_biases()
        if passes:
            report_step()
        may_step = has_steps_left() and gateway.next_step()
        if gateway.position:
            batches.skip_past(gateway.position)
        return may_step

    trainer.forward_backward_step = recorded_pass
    trainer.should_continue_training = should_continue
    trainer.lr_schedulers.get_metrics = lambda: {"lr": engine.optimizers[0].param_groups[0]["lr"]}
    with Gateway(folder, engine) as gateway:
        train_alone()  # loads the job's own checkpoint before it asks for the first step
    if not has_steps_left():
        logger.warning("The job has left before the run's end: raise --training.steps to stay longer.")


def _take_over_loader(trainer: Any) -> Batches[Any]:
    """Make the trainer draw from `Batches`, and return those.

    The trainer's own loader, which its checkpoints resume, is still used if the text is split among as many ranks.
    """
    config = trainer.config
    dims = trainer.parallel_dims
    own_loader = trainer.dataloader
    mesh = dims.get_mesh("batch") if dims.dp_enabled else None
    own_stream = (0, 1) if mesh is None else (mesh.get_local_rank(), mesh.size())
    length = config.training.seq_len
    sequences = config.training.local_batch_size // trainer.num_pipeline_parallel_microbatches

    load_loader_state = own_loader.load_state_dict
    trainer_state = trainer.state_dict
    generate_batches = trainer.batch_generator
    is_resumed = False
    resumed_tokens = 0

    def resume_loader(state: dict[str, Any]) -> None:
        nonlocal is_resumed
        load_loader_state(state)
        is_resumed = True

    def generate_from_batches(_: object) -> Any:
        nonlocal resumed_tokens
        resumed_tokens = trainer.ntokens_seen * dims.cp if is_resumed else 0
        return generate_batches(batches)

    def open_stream(stream: int, streams: int) -> tuple[Any, int]:
        if (stream, streams) == own_stream:
            return own_loader, resumed_tokens
        loader = config.dataloader.build(
            dp_world_size=streams,
            dp_rank=stream,
            tokenizer=trainer.tokenizer,
            seq_len=length,
            local_batch_size=sequences,
            snapshot_every_n_steps=None,
        )
        return loader, 0

    def state_with_read_tokens() -> dict[str, Any]:
        # A loader's state does not reveal its position, so this count must include the skipped tokens.
        return trainer_state() | {"ntokens_seen": batches.read_tokens.get(own_stream, resumed_tokens) // dims.cp}

    batches = Batches(open_stream, *own_stream, sequences * length)
    own_loader.load_state_dict = resume_loader
    trainer.state_dict = state_with_read_tokens
    trainer.batch_generator = generate_from_batches
    return batches


def _find_experts_under_hsdp(find: Callable[..., Any], *, dtensor_placements: Any, **others: Any) -> Any:
    """Call an adapter's search for this rank's experts, which would fail on HSDP's replicated placement.

    A shard of another dimension selects the same experts.
    """
    placements = [Shard(1) if placement.is_replicate() else placement for placement in dtensor_placements]
    return find(dtensor_placements=placements, **others)


def _parallelize_tied(model: Any, parallel_dims: Any, parallelize: Any = Decoder.parallelize) -> None:
    """Apply tensor parallelism, and tie the embeddings again at once.

    Tensor parallelism makes two parameters of tied embeddings, and torchtitan ties them again only after FSDP. FSDP
    would then pad an uneven shard into two buffers, and steps and loads would reach only the head's.
    """
    parallelize(model, parallel_dims)
    if model.enable_weight_tying:
        model.tok_embeddings.weight = model.lm_head.weight


@contextmanager
def _replaced(owner: object, name: str, value: object) -> Generator[None]:
    """Replace an attribute for the duration of the context."""
    original = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, original)


def main() -> None:
    """Take the gateway's folder from the command line, and run torchtitan with the remaining arguments."""
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        sys.exit("name the gateway's folder first: torchrun ... -m cluster.titan FOLDER --module M --config C ...")
    folder = Path(sys.argv.pop(1))
    build_trainer = Trainer.Config.build

    def build(config: Any) -> Any:
        trainer = build_trainer(config)
        trainer.train = partial(train_in_run, trainer, trainer.train, folder)
        return trainer

    try:
        with _replaced(Trainer.Config, "build", build), _replaced(Decoder, "parallelize", _parallelize_tied):
            train.main()
    except GatewayError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
