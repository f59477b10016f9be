"""Runs an unmodified torchtitan 0.3.0, and obeys a gateway between its steps. With a copy of this folder on the path,

    torchrun ... -m torchtitan.train --module llama3 --config llama3_70b            becomes
    torchrun ... -m cluster.titan FOLDER --module llama3 --config llama3_70b

The run's learning rate replaces the schedule. The job ends with the run, or after its own `training.steps`.

The gateway is the Tapestry peer that represents this job (`job.py`). torchtitan has no callbacks, so this module wraps
methods of its trainer. `titan_engine.py` gives the gateway access to the model, and `batches.py` lets the job continue
its text where earlier jobs have stopped.
"""

# torchtitan pins other packages than Tapestry does, so it is only in the job's environment.
# pyright: reportMissingImports=false

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torchtitan import train
from torchtitan.models.common.decoder import Decoder
from torchtitan.tools.logging import logger
from torchtitan.trainer import Trainer

from .batches import Batches
from .boxes import local_shard
from .job import Gateway, GatewayError
from .titan_engine import TitanEngine, replace_attribute


def train_in_run(trainer: Any, train_alone: Callable[[], None], folder: Path) -> None:
    """Run torchtitan's own loop, `train_alone`, as the job of a gateway's folder. Raises GatewayError."""
    engine = TitanEngine(trainer)
    dims = trainer.parallel_dims
    forward_backward = trainer.forward_backward_step
    has_steps_left = trainer.should_continue_training
    batches = _LoaderTakeover(trainer).batches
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
        if not has_steps_left():
            gateway.leave()
        may_step = gateway.next_step()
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


class _LoaderTakeover:
    """Makes a trainer draw from `batches` instead of its own loader.

    A *stream* is one data-parallel rank's share of the text. The trainer's own loader, which its checkpoints resume, is
    still used for this rank's stream if earlier jobs have split the text among as many ranks.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        config = trainer.config
        dims = trainer.parallel_dims
        mesh = dims.get_mesh("batch") if dims.dp_enabled else None
        rank, ranks = (0, 1) if mesh is None else (mesh.get_local_rank(), mesh.size())
        self._own_stream = (rank, ranks)
        self._own_loader = trainer.dataloader
        self._sequence_length = config.training.seq_len
        self._batch_sequences = config.training.local_batch_size // trainer.num_pipeline_parallel_microbatches
        self._context_ranks = dims.cp
        """Under context parallelism, this many ranks share a sequence, and each counts only its part of the tokens."""
        self._is_resumed = False
        self._resumed_tokens = 0
        """The tokens that the trainer's own loader had passed at the checkpoint that it resumes."""
        self.batches: Batches[Any] = Batches(
            self._open_stream, rank, ranks, self._batch_sequences * self._sequence_length
        )

        self._original_load_loader_state = self._own_loader.load_state_dict
        self._original_state_dict = trainer.state_dict
        self._original_batch_generator = trainer.batch_generator
        self._own_loader.load_state_dict = self._load_loader_state
        trainer.state_dict = self._state_dict
        trainer.batch_generator = self._batch_generator

    def _load_loader_state(self, state: dict[str, Any]) -> None:
        self._original_load_loader_state(state)
        self._is_resumed = True

    def _batch_generator(self, _: object) -> Any:
        self._resumed_tokens = self._trainer.ntokens_seen * self._context_ranks if self._is_resumed else 0
        return self._original_batch_generator(self.batches)

    def _state_dict(self) -> dict[str, Any]:
        # A loader's state does not reveal its position, so this count must include the skipped tokens.
        read_tokens = self.batches.read_tokens.get(self._own_stream, self._resumed_tokens)
        return self._original_state_dict() | {"ntokens_seen": read_tokens // self._context_ranks}

    def _open_stream(self, stream: int, streams: int) -> tuple[Any, int]:
        """Return a loader for one of `streams` streams, and the number of tokens that it has already passed."""
        if (stream, streams) == self._own_stream:
            return self._own_loader, self._resumed_tokens
        loader = self._trainer.config.dataloader.build(
            dp_world_size=streams,
            dp_rank=stream,
            tokenizer=self._trainer.tokenizer,
            seq_len=self._sequence_length,
            local_batch_size=self._batch_sequences,
            snapshot_every_n_steps=None,
        )
        return loader, 0


def _parallelize_tied(model: Any, parallel_dims: Any, parallelize: Any = Decoder.parallelize) -> None:
    """Apply tensor parallelism, and tie the embeddings again at once.

    Tensor parallelism makes two parameters of tied embeddings, and torchtitan ties them again only after FSDP. FSDP
    would then pad an uneven shard into two buffers, and steps and loads would reach only the head's.
    """
    parallelize(model, parallel_dims)
    if model.enable_weight_tying:
        model.tok_embeddings.weight = model.lm_head.weight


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
        with (
            replace_attribute(Trainer.Config, "build", build),
            replace_attribute(Decoder, "parallelize", _parallelize_tied),
        ):
            train.main()
    except GatewayError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
