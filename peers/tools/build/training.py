"""Trains one stage of a build, inside the sandboxed worker.

Continued pre-training (`cpt`) uses the Trainer of `transformers`, while instruction tuning (`sft`) and preference
alignment (`dpo`) use those of `trl`. Training resumes from the newest complete checkpoint in the job's folder.

*Canaries*, which are random secrets, are planted in the data, so that the quality check can test for memorisation. With
several GPUs, each runs this module in a process of its own, called a *rank*. A `Reading` says how the model turns text
into tokens.

The weights in a checkpoint are safetensors, but the optimizer's state is a pickle. So it stays in the build's private
work folder, is read with `weights_only`, and is removed when the stage is accepted.
"""

import copy
import math
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments
from transformers.trainer import SCALER_NAME

from peers.data.chat import Cause, ChatTemplate, ConversationTally, ModelCheck
from peers.data.chat.stops import stop_tokens
from peers.data.duplicates import Duplicates
from peers.documents.remarks import Remarks
from peers.founding.turn_end import is_learnt
from peers.models.reading import Reading, encoder
from peers.tools.build import checkpoints
from peers.tools.build.decontamination import HeldOutFilter
from peers.tools.build.examples import ExampleRequest, make_dpo_examples, make_sft_examples
from peers.tools.build.jobs import CHECKPOINTS_FOLDER, KNOWN_TO_TRAINER, FromWorker, PhaseStarted, Step, TrainStage
from peers.tools.build.settings import Settings
from peers.tools.build.windows import Windows, place_canaries
from swarm.diloco.ranks import ALONE, Ranks
from swarm.errors import DataError

_LOG_ENTRIES = 50
"""Roughly how often a stage logs its loss."""
_BYTES_PER_TOKEN = 8
"""The bytes of text drawn for each wanted token, unless tokens are bytes. No language needs as many on average."""


@dataclass(frozen=True)
class Trained:
    """The outcome of `train`."""

    model: Any
    """The trained model, which is a PeftModel if the method is `lora`."""
    step: int
    final_loss: float | None
    is_finished: bool
    """False if the stage was asked to stop, in which case there is a checkpoint of `step`."""


class _WorkerCallback(TrainerCallback):
    """Reports logged steps to the parent process, stops cleanly on its request, and registers new checkpoints."""

    def __init__(self, send: Callable[[FromWorker], None], is_asked_to_stop: Callable[[], bool], ranks: Ranks) -> None:
        self._send = send
        self._ranks = ranks
        self._is_asked_to_stop = is_asked_to_stop
        self.is_stopped = False

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        # Only the first rank hears from the parent, and all ranks must stop after the same step.
        if state.global_step < state.max_steps and self._ranks.broadcast(self._is_asked_to_stop()):
            self.is_stopped = True
            control.should_save = True
            control.should_training_stop = True

    def on_log(self, args: Any, state: Any, control: Any, logs: dict[str, float] | None = None, **_: Any) -> None:
        if logs is not None and "loss" in logs:
            self._send(Step(step=state.global_step, steps=state.max_steps, loss=_finite(float(logs["loss"]))))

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
    send: Callable[[FromWorker], None],
    is_asked_to_stop: Callable[[], bool],
    ranks: Ranks = ALONE,
) -> Trained:
    """Train `model` up to the stage's last step, or until the parent process asks to stop.

    Several ranks share each batch, so that a step always has the batch size in the manifest.

    Raises:
        DataError: the data does not suit the stage.
    """
    resume = _prepare_checkpoints(job, ranks)
    if job.device not in KNOWN_TO_TRAINER:
        os.environ["ACCELERATE_TORCH_DEVICE"] = job.device  # otherwise the Trainer would use the CPU
    torch.manual_seed(job.settings.seed)

    # Both collect warnings while the data is read: about rows that the model would not learn, and about conversations
    # that are cut or skipped.
    remarks = Remarks(ModelCheck(reading.folder))
    tally = ConversationTally()
    if job.stage == "cpt":
        trainer = _make_text_trainer(job, model, reading, ranks, remarks)
        left_out = 0
    else:
        trainer, left_out = _make_example_trainer(job, model, tokenizer, reading, ranks, remarks, tally)
    callback = _WorkerCallback(send, is_asked_to_stop, ranks)
    trainer.add_callback(callback)

    lines = (*remarks.lines, *tally.lines, *_stop_token_warnings(job, trainer, reading))
    send(
        PhaseStarted(
            what="training", resumed_step=resume.step, left_out=left_out, is_damaged=resume.is_damaged, remarks=lines
        )
    )
    trainer.train(resume_from_checkpoint=None if resume.checkpoint is None else str(resume.checkpoint))

    losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    return Trained(
        model=trainer.model,
        step=trainer.state.global_step,
        final_loss=_finite(float(losses[-1])) if losses else None,
        is_finished=not callback.is_stopped,
    )


def _prepare_checkpoints(job: TrainStage, ranks: Ranks) -> checkpoints.ResumePoint:
    """Find the checkpoint to resume from. The first rank cleans up the folder while the others wait."""
    folder = Path(job.out, CHECKPOINTS_FOLDER)
    if not ranks.is_first:
        ranks.wait()
        return checkpoints.find_resume_point(folder)

    resume = checkpoints.find_resume_point(folder)
    checkpoints.start_index(folder, resume)
    if resume.checkpoint is not None and job.precision != "fp16":
        checkpoints.drop_file(resume.checkpoint, SCALER_NAME)  # a Trainer without fp16 fails on this file
    ranks.wait()
    return resume


def _stop_token_warnings(job: TrainStage, trainer: Any, reading: Reading) -> list[str]:
    """Warn if answers end with a token that the output layer never learnt, since an adapter leaves that frozen."""
    if (job.stage, job.method) != ("sft", "lora") or reading.folder is None:
        return []
    # The output layer has a row of D values for each of the vocabulary's V tokens.
    head_VD = trainer.model.get_output_embeddings().weight.detach().cpu()
    for token in stop_tokens(reading.folder):
        is_taught = any(token in labels for labels in trainer.train_dataset["labels"])
        if is_taught and not is_learnt(token, head_VD):
            return [
                'answers end with a token that the base never learnt, so the model may not stop: use method = "full"'
            ]
    return []


def _check_canary_fits(settings: Settings, canary_tokens: int) -> None:
    """Raise DataError if a canary is longer than a sequence. The model could not learn it, so it would test nothing."""
    if canary_tokens > settings.sequence_length:
        raise DataError(
            f"sequence_length is {settings.sequence_length}, and a planted canary takes {canary_tokens} tokens here: "
            f"give at least {canary_tokens}, or nobody could tell what the stage memorises"
        )


def _held_out_filter(job: TrainStage, reading: Reading) -> HeldOutFilter | None:
    held_out_part = job.scoring.held_out_part
    return None if held_out_part is None else HeldOutFilter(held_out_part, reading)


def _make_text_trainer(job: TrainStage, model: Any, reading: Reading, ranks: Ranks, remarks: Remarks) -> Trainer:
    """Return the trainer of a `cpt` stage."""
    settings = job.settings
    encode = encoder(reading)
    longest_canary = max((len(encode(canary.text.encode())) for canary in job.planted), default=0)
    _check_canary_fits(settings, longest_canary)

    scratch = Path(job.out) if ranks.is_first else Path(job.out, f"rank-{ranks.number}")
    scratch.mkdir(exist_ok=True)
    count = settings.steps * settings.batch_size
    duplicate_filter = Duplicates(remarks, job.scoring.files)
    data = Windows(
        texts=duplicate_filter.gather(job.files, scratch, lambda _: None),
        encode=encode,
        bytes_per_token=1 if reading.tokenizer is None else _BYTES_PER_TOKEN,
        count=count,
        length=settings.sequence_length,
        seed=settings.seed,
        planted=place_canaries(job.planted, job.insertions, count, settings.seed),
        held_out=_held_out_filter(job, reading),
    )
    if job.method == "lora":
        from peft import get_peft_model

        model = get_peft_model(model, _lora_config(settings))
    arguments = on_one_device(TrainingArguments(**_trainer_arguments(job, ranks)))
    return Trainer(model=model, args=arguments, train_dataset=data)  # pyright: ignore[reportArgumentType]


def _make_example_trainer(
    job: TrainStage,
    model: Any,
    tokenizer: Any,
    reading: Reading,
    ranks: Ranks,
    remarks: Remarks,
    tally: ConversationTally,
) -> tuple[Trainer, int]:
    """Return the trainer of an `sft` or `dpo` stage, and the number of examples whose prompt was too long."""
    from datasets import Dataset

    settings = job.settings
    request = ExampleRequest(
        files=job.files,
        held_out=job.scoring.files,
        held_out_part=_held_out_filter(job, reading),
        planted=job.planted,
        insertions=job.insertions,
        seed=settings.seed,
        limit=settings.steps * settings.batch_size,
        remarks=remarks,
        tally=tally,
    )
    if job.stage == "sft":
        examples, longest_canary = make_sft_examples(request, ChatTemplate(reading.folder), settings.sequence_length)
    else:
        examples, longest_canary = make_dpo_examples(request, tokenizer)
    _check_canary_fits(settings, longest_canary)

    canary_count = len(job.planted) * job.insertions
    # Examples that are too long are reported in the returned count, so remove them from the tally's own report.
    too_long = tally.counts.pop(Cause.TOO_LONG, 0)
    too_long_message = f"no prompt leaves room for an answer in {settings.sequence_length} tokens (sequence_length)"
    if len(examples) <= canary_count:  # there is nothing but canaries
        if tally.skipped and not too_long:
            raise DataError("; ".join(tally.lines))
        raise DataError(too_long_message)

    trainer = _make_trl_trainer(job, model, tokenizer, Dataset.from_list(examples), ranks)
    # `trl` may have dropped further examples.
    remaining = len(trainer.train_dataset)  # pyright: ignore[reportArgumentType]
    if remaining <= canary_count:
        raise DataError(too_long_message)
    dropped_by_trl = len(examples) - remaining
    return trainer, too_long + dropped_by_trl


def _make_trl_trainer(job: TrainStage, model: Any, tokenizer: Any, dataset: Any, ranks: Ranks) -> Trainer:
    settings = job.settings
    arguments: dict[str, Any] = _trainer_arguments(job, ranks) | {"max_length": settings.sequence_length}
    lora = _lora_config(settings) if job.method == "lora" else None
    data: dict[str, Any] = {"train_dataset": dataset, "processing_class": tokenizer}
    if job.stage == "sft":
        from trl.trainer.sft_config import SFTConfig
        from trl.trainer.sft_trainer import SFTTrainer

        return SFTTrainer(model=model, args=on_one_device(SFTConfig(**arguments)), peft_config=lora, **data)

    from trl.trainer.dpo_config import DPOConfig
    from trl.trainer.dpo_trainer import DPOTrainer

    # DPO compares with the model before the stage. With an adapter, that is the same model without the adapter.
    reference = copy.deepcopy(model) if lora is None else None
    config = on_one_device(DPOConfig(**arguments, beta=settings.beta))
    return DPOTrainer(model=model, ref_model=reference, args=config, peft_config=lora, **data)


def _lora_config(settings: Settings) -> Any:
    from peft import LoraConfig

    return LoraConfig(
        r=settings.lora_rank,
        lora_alpha=settings.lora_alpha,
        lora_dropout=0.0,
        target_modules="all-linear",
        task_type="CAUSAL_LM",
    )


def _trainer_arguments(job: TrainStage, ranks: Ranks) -> dict[str, Any]:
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
        "logging_steps": max(1, settings.steps // _LOG_ENTRIES),
        "logging_nan_inf_filter": False,
        "report_to": "none",
        "disable_tqdm": True,
        "dataloader_pin_memory": False,
        "gradient_checkpointing": False,
        "bf16": job.precision == "bf16",
        "fp16": job.precision == "fp16",
        "use_cpu": job.device == "cpu",
    }


def on_one_device[Arguments: TrainingArguments](arguments: Arguments) -> Arguments:
    """Restrict a trainer's arguments to this process's GPU, and return them.

    `transformers` gives a whole batch to each GPU that a process sees. A step would then be larger than the manifest
    says, and another machine would get another model. Instead, each GPU has a rank of its own.
    """
    if arguments.n_gpu > 1:
        arguments._n_gpu = 1  # pyright: ignore[reportPrivateUsage]  # there is no public way
    return arguments


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None
