"""Runs torchtitan 0.3.0 as it is, and obeys a gateway between its steps. With a copy of this folder on the path,

    torchrun ... -m torchtitan.train --module llama3 --config llama3_70b            becomes
    torchrun ... -m cluster.titan FOLDER --module llama3 --config llama3_70b

The run's learning rate replaces the schedule. The job ends with the run, or after its own `training.steps`.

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
from .engine import Engine, Layer, local
from .job import Gateway, GatewayError

_MAX_PIECES = 4096
_HEAD = "lm_head.weight"


class TitanEngine(Engine):
    """Converts one block at a time, because a state dict gathers every fused attention matrix on every rank."""

    def __init__(self, trainer: Any) -> None:
        config, self._trainer = trainer.config, trainer
        if config.model_spec.state_dict_adapter is None:
            raise GatewayError("the model's spec needs a state_dict_adapter, which knows Hugging Face's names")
        model = trainer.model_config
        self._adapter = config.model_spec.state_dict_adapter(model, None)
        if find := getattr(self._adapter, "_caculate_indices_from_placements", None):
            self._adapter._caculate_indices_from_placements = partial(_own_experts, find)
        has_experts = any(getattr(layer, "moe", None) for layer in model.layers)  # always in bfloat16
        super().__init__(
            trainer.model_parts,
            list(trainer.optimizers),
            token_losses=self._token_losses,
            held_out=self._held_out if config.validator.enable else None,
            precision="bfloat16" if has_experts else config.training.mixed_precision_param,
        )
        self._foreign_biases: list[Tensor] = []
        children = [child for part in self.parts for child in part.named_children()]
        self._layers = {"": self._layer({f"{name}.": each for name, each in children if name != "layers"})}
        for part in self.parts:
            for name, block in part.get_submodule("layers").named_children():
                self._layers[name] = self._layer({f"layers.{name}.": block})
        if self._foreign_biases:
            logger.warning("The run's model has no expert bias, so torchtitan's stays zero and balances no load.")

    def layers(self) -> dict[str, Layer]:
        return self._layers

    def settle(self) -> None:
        self._trainer.checkpointer.maybe_wait_for_staging()
        super().settle()

    def clear_expert_biases(self) -> None:
        """With a bias that the checkpoint lacks, experts would learn from tokens that the run routes elsewhere."""
        for each in self._foreign_biases:
            each.zero_()

    def _layer(self, modules: dict[str, nn.Module]) -> Layer:
        def state() -> dict[str, Tensor]:
            found: dict[str, Tensor] = {}
            for prefix, module in modules.items():
                module.state_dict(destination=found, prefix=prefix, keep_vars=True)
            return found

        def from_hf(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
            # With tied embeddings an adapter insists on a head. No block takes this one.
            return self._adapter.from_hf({_HEAD: torch.empty(0)} | tensors)

        def write(tensors: dict[str, Tensor]) -> None:
            converted = {key: each for key, each in from_hf(tensors).items() if key != _HEAD or _HEAD in tensors}
            for prefix, module in modules.items():
                own = {key.removeprefix(prefix): each for key, each in converted.items() if key.startswith(prefix)}
                if unknown := module.load_state_dict(own, strict=False).unexpected_keys:
                    raise GatewayError(f"the state_dict_adapter makes {prefix}{unknown[0]}, which the model lacks")

        first = state()
        for key in sorted(first.keys() - from_hf(self._adapter.to_hf(first)).keys()):  # adapters skip unknown names
            if first[key].requires_grad:
                raise GatewayError(f"the job trains {key}, which its state_dict_adapter does not convert")
            if "expert_bias" in key:
                self._foreign_biases.append(first[key])
        trained = self._adapter.to_hf({key: each for key, each in first.items() if each.requires_grad})
        return Layer(lambda: self._adapter.to_hf(state()), set(trained), write)

    def _token_losses(self, tokens: Tensor) -> Tensor:
        """Pads the tokens to a training batch, because pipeline stages and compiled code expect that shape."""
        trainer, training, scored = self._trainer, self._trainer.config.training, len(tokens) - 1
        if scored > training.seq_len:
            raise ValueError(f"its sequences are too short: set --training.seq_len to at least {scored}")
        padded = nn.functional.pad(tokens, (0, training.seq_len - scored)).to(trainer.device)
        batches = trainer.num_pipeline_parallel_microbatches
        places_BL = torch.arange(training.seq_len).repeat(training.local_batch_size // batches, 1).to(trainer.device)
        # Positions stand in for the labels, so they reach the loss in the order of chunks and context parallelism.
        with _replaced(trainer, "ntokens_seen", 0):
            batch = {"input": padded[places_BL], "positions": places_BL}
            inputs, labels, extra = trainer.post_dataloading_process(batch, places_BL.clone())

        def forward() -> None:
            with trainer.train_context():
                if trainer.parallel_dims.pp_enabled:
                    trainer.pp_schedule.eval(
                        arg_mbs=[(inputs,)] * batches if trainer.pp_has_first_stage else None,
                        kwarg_mbs=[extra] * batches,
                        target_mbs=[labels] * batches if trainer.pp_has_last_stage else None,
                        return_outputs=False,
                    )
                else:
                    trainer.loss_fn(self.parts[0](inputs, **extra), labels)

        return self._mean_losses(forward, training.seq_len, lambda at_BL: (padded[at_BL + 1], at_BL))[:scored]

    def _held_out(self) -> Tensor:
        """Each call of the loss function in the validator's pass is a piece."""
        trainer, calls = self._trainer, count()
        return self._mean_losses(
            lambda: trainer.validator.validate(trainer.model_parts, trainer.step),
            _MAX_PIECES,
            lambda labels_BL: (labels_BL, torch.full_like(labels_BL, next(calls) % _MAX_PIECES)),
        )

    def _mean_losses(
        self, forward: Callable[[], None], pieces: int, sort: Callable[[Tensor], tuple[Tensor, Tensor]]
    ) -> Tensor:
        """The mean loss of each piece over all ranks. `sort` turns labels into each token's target and piece."""
        sums, counts = totals = torch.zeros(2, pieces, dtype=torch.float64, device=self._trainer.device)

        def record(logits_BLV: Tensor, labels_BL: Tensor, **_: object) -> Tensor:
            targets_BL, pieces_BL = sort(local(labels_BL))
            losses_BL = -compute_logprobs(logits_BLV, targets_BL)  # gathers the vocabulary under loss parallelism
            sums.index_add_(0, pieces_BL.flatten(), losses_BL.flatten().double())
            counts.index_add_(0, pieces_BL.flatten(), (targets_BL != IGNORE_INDEX).flatten().double())
            return losses_BL.sum()

        loss = self._trainer.loss_fn
        with _replaced(getattr(loss, "loss_fn", loss), "fn", record):  # a chunked loss wraps the plain one
            forward()
        dist.all_reduce(totals)
        return (sums / counts)[counts > 0].cpu()


def train_in_run(trainer: Any, train_alone: Callable[[], None], folder: Path) -> None:
    """torchtitan has no callbacks, so this wraps methods of its trainer. Raises GatewayError."""
    engine, dims = TitanEngine(trainer), trainer.parallel_dims
    forward_backward, has_steps_left = trainer.forward_backward_step, trainer.should_continue_training
    batches = _take_over_loader(trainer)
    passes: list[tuple[Tensor, Tensor]] = []
    """Of one step: the tokens of the whole step, and this rank's share of their mean loss."""

    def recorded_pass(**batch: Any) -> Tensor:
        loss = forward_backward(**batch)
        passes.append((batch["global_valid_tokens"], local(loss).float().sum()))
        return loss

    def should_continue() -> bool:
        engine.clear_expert_biases()
        if passes:
            has_loss = not dims.pp_enabled or trainer.pp_has_last_stage
            dist.all_reduce(loss := torch.stack([share for _, share in passes]).sum() * has_loss / dims.tp)
            gateway.count_step(int(passes[0][0]), float(loss), batches.position)
            passes.clear()
        goes_on = has_steps_left() and gateway.next_step()
        if gateway.position:
            batches.skip_past(gateway.position)
        return goes_on

    trainer.forward_backward_step, trainer.should_continue_training = recorded_pass, should_continue
    trainer.lr_schedulers.get_metrics = lambda: {"lr": engine.optimizers[0].param_groups[0]["lr"]}
    with Gateway(folder, engine) as gateway:
        train_alone()  # loads the job's own checkpoint before it asks for the first step
    if not has_steps_left():
        logger.warning("The job has left before the run's end: raise --training.steps to stay longer.")


def _take_over_loader(trainer: Any) -> Batches[Any]:
    """Makes the trainer draw from `Batches`. Its own loader, which checkpoints resume, serves if the split fits."""
    config, dims, own = trainer.config, trainer.parallel_dims, trainer.dataloader
    mesh = dims.get_mesh("batch") if dims.dp_enabled else None
    share = (0, 1) if mesh is None else (mesh.get_local_rank(), mesh.size())
    length, sequences = config.training.seq_len, config.training.local_batch_size
    sequences //= trainer.num_pipeline_parallel_microbatches
    load_loader, state_dict, generate = own.load_state_dict, trainer.state_dict, trainer.batch_generator
    is_resumed, resumed_tokens = False, 0

    def resume(state: dict[str, Any]) -> None:
        nonlocal is_resumed
        load_loader(state)
        is_resumed = True

    def begin(_: object) -> Any:
        nonlocal resumed_tokens
        resumed_tokens = trainer.ntokens_seen * dims.cp * is_resumed
        return generate(batches)

    def open_stream(stream: int, streams: int) -> tuple[Any, int]:
        if (stream, streams) == share:
            return own, resumed_tokens
        sizes = {"seq_len": length, "local_batch_size": sequences, "snapshot_every_n_steps": None}
        return config.dataloader.build(dp_world_size=streams, dp_rank=stream, tokenizer=trainer.tokenizer, **sizes), 0

    def saved() -> dict[str, Any]:
        """A loader's state does not say where it stands, so this count must include the skipped tokens."""
        return state_dict() | {"ntokens_seen": batches.read_tokens.get(share, resumed_tokens) // dims.cp}

    batches = Batches(open_stream, *share, sequences * length)
    own.load_state_dict, trainer.state_dict, trainer.batch_generator = resume, saved, begin
    return batches


def _own_experts(find: Callable[..., Any], *, dtensor_placements: Any, **rest: Any) -> Any:
    """The adapters fail on HSDP's replicated placement. A shard of another dimension selects the same experts."""
    return find(dtensor_placements=[Shard(1) if each.is_replicate() else each for each in dtensor_placements], **rest)


def _parallelize_tied(model: Any, parallel_dims: Any, parallelize: Any = Decoder.parallelize) -> None:
    """Tensor parallelism makes two parameters of tied embeddings, and torchtitan ties them again only after FSDP.

    FSDP would then pad an uneven shard into two buffers, and steps and loads would reach only the head's.
    """
    parallelize(model, parallel_dims)
    if model.enable_weight_tying:
        model.tok_embeddings.weight = model.lm_head.weight


@contextmanager
def _replaced(owner: object, name: str, value: object) -> Generator[None]:
    before = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


def main() -> None:
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        sys.exit("name the gateway's folder first: torchrun ... -m cluster.titan FOLDER --module M --config C ...")
    folder, build_alone = Path(sys.argv.pop(1)), Trainer.Config.build

    def build(config: Any) -> Any:
        trainer = build_alone(config)
        trainer.train = partial(train_in_run, trainer, trainer.train, folder)
        return trainer

    try:
        with _replaced(Trainer.Config, "build", build), _replaced(Decoder, "parallelize", _parallelize_tied):
            train.main()
    except GatewayError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
