"""Trains one stage: with `transformers`' Trainer for continued pre-training, with `trl`'s for instructions and
preferences.

Runs inside the sandboxed worker, and goes on from the newest complete checkpoint below the job's folder. Weights in
checkpoints are safetensors. The optimizer's state is a pickle: it stays in the build's private work folder, is read
with `weights_only`, and is removed when the stage is accepted.
"""

import copy
import math
import os
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
import torch
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.trainer import SCALER_NAME

from peers.data.batches import join_texts
from peers.data.chat import Cause, ChatTemplate, ConversationTally, ModelCheck
from peers.data.chat.stops import stop_tokens
from peers.data.duplicates import Duplicates
from peers.data.formats.remarks import Remarks
from peers.data.gather import gather
from peers.data.text import Text
from peers.founding.turn_end import is_learnt
from peers.models.reading import Encode, Reading, encoder
from peers.privacy.extraction import Canary
from peers.tools.build import checkpoints
from peers.tools.build.examples import ExampleRequest, make_dpo_examples, make_sft_examples
from peers.tools.build.jobs import CHECKPOINTS_FOLDER, KNOWN_TO_TRAINER, Doing, FromWorker, Step, TrainStage
from peers.tools.build.manifest import Settings
from swarm.diloco.ranks import ALONE, Ranks
from swarm.errors import DataError

_MAX_PIECES = 100
"""Pieces of text drawn for one window. Text that fills no window with so many has hardly any tokens."""
Arguments = TypeVar("Arguments", bound=TrainingArguments)

_LOGGED_STEPS = 50
"""Log entries in a stage, about."""
_BYTES_PER_TOKEN = 8
"""Bytes of text drawn for each wanted token, where tokens are not bytes: more than any language needs on average."""


@dataclass
class Windows:
    """A torch map-style data set of [L] input ids, which are their own labels. A file counts by its size.

    A window follows from its number alone, so that a resumed stage draws the same ones. Making it raises DataError
    if there is no file, a file cannot be read, or all files together are shorter than a window.
    """

    texts: Text | Sequence[Path]
    """Files are read unchanged."""
    encode: Encode
    bytes_per_token: int
    """Bytes of text drawn for each wanted token; surplus tokens are cut off."""
    count: int
    length: int
    """L."""
    seed: int
    planted: Mapping[int, bytes]
    """Text to put into some windows, by the window's number."""

    def __post_init__(self) -> None:
        self._text = join_texts(self.texts, self.length)

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, number: int) -> dict[str, Any]:
        """Raises DataError if the text has hardly any tokens, or a file has changed."""
        generator = np.random.default_rng((self.seed, number))
        window_L = np.array(self._draw(generator), np.int64)
        if number in self.planted:
            secret = self.encode(self.planted[number])[: self.length]
            at = int(generator.integers(self.length - len(secret) + 1))
            window_L[at : at + len(secret)] = secret
        return {"input_ids": window_L, "labels": window_L}

    def _draw(self, generator: np.random.Generator) -> list[int]:
        window: list[int] = []
        for _ in range(_MAX_PIECES):
            size = min(len(self._text), (self.length - len(window)) * self.bytes_per_token)
            window += self.encode(self._text.draw(generator, size))
            if len(window) >= self.length:
                return window[: self.length]
        raise DataError("the stage's data has hardly any text in it")


def place_canaries(planted: Sequence[Canary], insertions: int, count: int, seed: int) -> dict[int, bytes]:
    """Text of canaries by window; each canary gets `insertions` of `count` windows."""
    lines = [canary.text.encode() for canary in planted for _ in range(insertions)]
    return dict(zip(random.Random(seed).sample(range(count), len(lines)), lines, strict=True))


@dataclass(frozen=True)
class Trained:
    model: Any
    """A PeftModel for `lora`."""
    step: int
    final_loss: float | None
    is_finished: bool
    """False if the stage was asked to stop; then there is a checkpoint of `step`."""


class _Told(TrainerCallback):
    """Reports logged steps to the parent, stops cleanly on its request, and puts checkpoints on record."""

    def __init__(self, tell: Callable[[FromWorker], None], is_asked_to_stop: Callable[[], bool], ranks: Ranks) -> None:
        self._tell = tell
        self._ranks = ranks
        self._is_asked_to_stop = is_asked_to_stop
        self.is_stopped = False

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step < state.max_steps and self._ranks.broadcast(self._is_asked_to_stop()):
            self.is_stopped = control.should_save = control.should_training_stop = True

    def on_log(self, args: Any, state: Any, control: Any, logs: dict[str, float] | None = None, **_: Any) -> None:
        if logs is not None and "loss" in logs:
            self._tell(Step(step=state.global_step, steps=state.max_steps, loss=_finite(float(logs["loss"]))))

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._ranks.wait()  # each rank writes a file of its own
        if self._ranks.is_first:
            checkpoints.register(Path(args.output_dir, f"checkpoint-{state.global_step}"))
        self._ranks.wait()


def train(
    job: TrainStage,
    model: Any,
    tokenizer: Any,
    reading: Reading,
    tell: Callable[[FromWorker], None],
    is_asked_to_stop: Callable[[], bool],
    ranks: Ranks = ALONE,
) -> Trained:
    """Trains `model`, the stage's parent, to the last step or until asked to stop.

    Several ranks share each batch, so that a step has the batch size on record.

    Raises:
        DataError: the data does not suit the stage.
    """
    folder = Path(job.out, CHECKPOINTS_FOLDER)
    if not ranks.is_first:
        ranks.wait()  # until the first rank has removed damaged checkpoints
    found = checkpoints.find_resume_point(folder)
    if ranks.is_first:
        checkpoints.start_index(folder, found)
        if found.checkpoint is not None and job.precision != "fp16":
            checkpoints.remove_file(found.checkpoint, SCALER_NAME)  # a Trainer without fp16 fails on it
        ranks.wait()
    if job.device not in KNOWN_TO_TRAINER:
        os.environ["ACCELERATE_TORCH_DEVICE"] = job.device  # else the Trainer would take the CPU
    torch.manual_seed(job.settings.seed)
    remarks, tally = Remarks(ModelCheck(reading.folder)), ConversationTally()
    if job.stage == "cpt":
        trainer, left_out = _pre_training(job, model, reading, ranks, remarks), 0
    else:
        trainer, left_out = _on_examples(job, model, tokenizer, reading, ranks, remarks, tally)
    told = _Told(tell, is_asked_to_stop, ranks)
    trainer.add_callback(told)
    said = (*remarks.lines, *tally.lines, *_end_warnings(job, trainer, reading))
    tell(Doing(what="training", resumed_step=found.step, left_out=left_out, is_damaged=found.is_damaged, remarks=said))
    trainer.train(resume_from_checkpoint=None if found.checkpoint is None else str(found.checkpoint))
    losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    return Trained(
        model=trainer.model,
        step=trainer.state.global_step,
        final_loss=_finite(float(losses[-1])) if losses else None,
        is_finished=not told.is_stopped,
    )


def _end_warnings(job: TrainStage, trainer: Any, reading: Reading) -> list[str]:
    """An adapter leaves the head frozen, so it cannot teach an end token that the head never learnt."""
    if (job.stage, job.method) != ("sft", "lora") or reading.folder is None:
        return []
    head_VD = trainer.model.get_output_embeddings().weight.detach().cpu()
    taught = (end for end in stop_tokens(reading.folder) if any(end in row for row in trainer.train_dataset["labels"]))
    if all(is_learnt(end, head_VD) for end in taught):
        return []
    return ['answers end with a token that the base never learnt, so the model may not stop: use method = "full"']


def _require_room(settings: Settings, needed: int) -> None:
    """Raises DataError if no sequence holds a whole canary: the model could learn none, so ranks mean nothing."""
    if needed > settings.sequence_length:
        raise DataError(
            f"sequence_length is {settings.sequence_length}, and a planted canary takes {needed} tokens here: give at "
            f"least {needed}, or nobody could tell what the stage memorises"
        )


def _pre_training(job: TrainStage, model: Any, reading: Reading, ranks: Ranks, remarks: Remarks) -> Trainer:
    settings = job.settings
    encode, count = encoder(reading), settings.steps * settings.batch_size
    _require_room(settings, max((len(encode(canary.text.encode())) for canary in job.planted), default=0))
    scratch = Path(job.out) if ranks.is_first else Path(job.out, f"rank-{ranks.number}")
    scratch.mkdir(exist_ok=True)
    data = Windows(
        gather(job.files, scratch, read=Duplicates(remarks, job.scoring.files).parts),
        encode,
        1 if reading.words is None else _BYTES_PER_TOKEN,
        count=count,
        length=settings.sequence_length,
        seed=settings.seed,
        planted=place_canaries(job.planted, job.insertions, count, settings.seed),
    )
    if job.method == "lora":
        from peft import get_peft_model

        model = get_peft_model(model, _lora(settings))
    arguments = on_one_device(TrainingArguments(**_arguments(job, ranks)))
    return Trainer(model=model, args=arguments, train_dataset=data)  # pyright: ignore[reportArgumentType]


def _on_examples(
    job: TrainStage,
    model: Any,
    tokenizer: Any,
    reading: Reading,
    ranks: Ranks,
    remarks: Remarks,
    tally: ConversationTally,
) -> tuple[Trainer, int]:
    """The trainer, and the number of examples left out since they have no room for an answer."""
    from datasets import Dataset

    settings, planted = job.settings, len(job.planted) * job.insertions
    order = ExampleRequest(
        files=job.files,
        held_out=job.scoring.files,
        planted=job.planted,
        insertions=job.insertions,
        seed=settings.seed,
        limit=settings.steps * settings.batch_size,
        remarks=remarks,
        tally=tally,
    )
    is_sft = job.stage == "sft"
    if is_sft:
        found, needed = make_sft_examples(order, ChatTemplate(reading.folder), settings.sequence_length)
    else:
        found, needed = make_dpo_examples(order, tokenizer)
    _require_room(settings, needed)
    too_long = tally.counts.pop(Cause.TOO_LONG, 0)
    no_room = f"no prompt leaves room for an answer in {settings.sequence_length} tokens (sequence_length)"
    if len(found) <= planted:
        raise DataError("; ".join(tally.lines) if tally.skipped and not too_long else no_room)
    arguments: dict[str, Any] = _arguments(job, ranks) | {"max_length": settings.sequence_length}
    lora = _lora(settings) if job.method == "lora" else None
    given: dict[str, Any] = {"train_dataset": Dataset.from_list(found), "processing_class": tokenizer}
    if is_sft:
        from trl.trainer.sft_config import SFTConfig
        from trl.trainer.sft_trainer import SFTTrainer

        trainer = SFTTrainer(model=model, args=on_one_device(SFTConfig(**arguments)), peft_config=lora, **given)
    else:
        from trl.trainer.dpo_config import DPOConfig
        from trl.trainer.dpo_trainer import DPOTrainer

        # Preferences are measured from the parent model. With an adapter, the parent is the model without the adapter.
        parent = copy.deepcopy(model) if lora is None else None
        config = on_one_device(DPOConfig(**arguments, beta=settings.beta))
        trainer = DPOTrainer(model=model, ref_model=parent, args=config, peft_config=lora, **given)
    left = len(trainer.train_dataset)  # pyright: ignore[reportArgumentType]
    if left <= planted:
        raise DataError(no_room)
    return trainer, too_long + len(found) - left


def _lora(settings: Settings) -> Any:
    from peft import LoraConfig

    return LoraConfig(
        r=settings.lora_rank,
        lora_alpha=settings.lora_alpha,
        lora_dropout=0.0,
        target_modules="all-linear",
        task_type="CAUSAL_LM",
    )


def _arguments(job: TrainStage, ranks: Ranks) -> dict[str, Any]:
    settings = job.settings
    return {
        "output_dir": str(Path(job.out, CHECKPOINTS_FOLDER)),
        "max_steps": settings.steps,
        "per_device_train_batch_size": settings.batch_size // ranks.count,
        "learning_rate": settings.learning_rate,
        "weight_decay": settings.weight_decay,
        "warmup_steps": settings.warmup_steps,
        "lr_scheduler_type": "linear",
        "seed": settings.seed,
        "data_seed": settings.seed,
        "save_strategy": "steps",
        "save_steps": settings.checkpoint_steps,
        "save_total_limit": 2,
        "logging_steps": max(1, settings.steps // _LOGGED_STEPS),
        "logging_nan_inf_filter": False,
        "report_to": "none",
        "disable_tqdm": True,
        "dataloader_pin_memory": False,
        "gradient_checkpointing": False,
        "bf16": job.precision == "bf16",
        "fp16": job.precision == "fp16",
        "use_cpu": job.device == "cpu",
    }


def on_one_device(arguments: Arguments) -> Arguments:
    """The same arguments, for this process's GPU alone.

    `transformers` gives a batch to each GPU that a process sees. A step would then be larger than the build's record
    says, and another machine would get another model. Several GPUs have a rank each instead.
    """
    if arguments.n_gpu > 1:
        arguments._n_gpu = 1  # pyright: ignore[reportPrivateUsage]  # there is no public way
    return arguments


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None
