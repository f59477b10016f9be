"""The sandboxed process of a build, which reads the member's data to train a stage or to score models.

`sandboxed.py` starts it as `python -m peers.tools.build.worker JOB`. The sandbox (`swarm.sandbox`) leaves it no
network, only the files of its job, a scratch folder, and a socket on which it reports progress. It ends with its
parent.

A *stage* is one step in fine-tuning the Shared Base (see `manifest.py`), and `jobs.py` defines the kinds of job.
With several GPUs, one worker, or *rank*, runs for each. Only the first rank reports, saves the model and scores it.
"""

import math
import os
import random
import select
import socket
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from peers.data.digests import matches_digest, weights_digest
from peers.data.gather import as_text_files
from peers.data.portable_tokenizer import make_tokenizer_portable
from peers.documents.remarks import Remarks
from peers.machine.drivers import allocator_settings
from peers.models.files import put_licences, put_stop_tokens
from peers.models.reading import Reading, encoder, reading_of
from peers.models.scoring import MAX_SCORED_BYTES
from peers.privacy.extraction import causal_score, measure
from peers.provenance.mark import DOMAIN_KEY, SOVEREIGN, mark_weights
from peers.tools.build.jobs import (
    ADAPTER_FOLDER,
    WEIGHTS_FOLDER,
    AutoBuild,
    Done,
    FromWorker,
    Job,
    PhaseStarted,
    Rebase,
    Score,
    Scoring,
    Stopped,
    TrainAlone,
    TrainStage,
)
from peers.tools.build.scores import CanaryScore, Evaluation, HeldOutScore, LanguageScore
from swarm.errors import DataError, ModelError, TapestryError, first_line
from swarm.node.lifecycle.heap import importing
from swarm.node.lifecycle.spawn import write_cause
from swarm.platform.files import remove_file
from swarm.platform.processes import ignore_stop_signals
from swarm.runtime.hub_code import forbid_hub_kernels
from swarm.sandbox.start import CONTROL_VARIABLE
from swarm.storage.disk import read_file, replace_file, sync_folder

if TYPE_CHECKING:
    from peers.tools.build.tasks import TaskScorer
    from peers.tools.build.training import Trained

HeldOut = Mapping[str, Sequence[Path]]
"""The files of plain text for each language."""
_ALTERNATIVES_SEED = 0
"""Seeds the secrets that canaries are ranked among, so that a model always gets the same score."""
OFFLINE = ("HF_HUB_OFFLINE", "HF_DATASETS_OFFLINE", "TRANSFORMERS_OFFLINE", "HF_HUB_DISABLE_TELEMETRY")
"""The environment variables that keep libraries from trying to use the network."""
_SUMMARY_NAME = "trained.json"
"""The file below `out` with a `_TrainingSummary`. It is written once all of a stage's output is on disk."""


class _TrainingSummary(msgspec.Struct, frozen=True, kw_only=True):
    """Shows that a stage was trained to its end, so that a repeated job only needs to score it."""

    final_loss: float | None
    digests: dict[str, str]
    """The `weights_digest` of each folder that the stage wrote below `out`."""


def main() -> None:
    """Run the job in the file that the command line names, and exit."""
    forbid_hub_kernels()
    os.environ.update(dict.fromkeys(OFFLINE, "1"))
    os.environ.update(allocator_settings(Path("/")) | os.environ)
    ignore_stop_signals()  # Ctrl+C reaches every process of the terminal, but the parent decides what happens
    job: Job = msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Job)

    if CONTROL_VARIABLE not in os.environ:
        # Only the first rank has the socket. The others just train with it.
        assert isinstance(job, TrainStage), "nothing else has several ranks"
        _import_libraries(job)
        _train_rank(job, lambda message: None, lambda: False)
        os._exit(0)
    control = socket.socket(fileno=int(os.environ[CONTROL_VARIABLE]))

    def send(message: FromWorker) -> None:
        control.sendall(msgspec.json.encode(message) + b"\n")

    def is_asked_to_stop() -> bool:
        ready, _, _ = select.select([control], [], [], 0)
        return bool(ready)

    try:
        send(run_job(job, send, is_asked_to_stop))
    except TapestryError as error:
        write_cause(error)
        sys.exit(1)
    except OSError as error:
        write_cause(TapestryError(f"{error.filename or 'the build'}: {error.strerror or error}"))
        sys.exit(1)
    os._exit(0)  # skips torch's cleanup, which would take seconds


def _import_libraries(job: Job) -> None:
    """Import what the job needs, and silence the libraries' warnings, which are meant for programmers."""
    with importing():
        from transformers.utils import logging

        warnings.simplefilter("ignore")
        logging.set_verbosity_error()
        logging.disable_progress_bar()
        import_module("peers.tools.build.training" if isinstance(job, TrainStage) else "transformers.modeling_utils")


def run_job(job: Job, send: Callable[[FromWorker], None], is_asked_to_stop: Callable[[], bool]) -> Done | Stopped:
    """Produce the job's model and score it, and return the last message for the parent. Raises TapestryError."""
    send(PhaseStarted(what="loading"))
    _import_libraries(job)
    if isinstance(job, AutoBuild | TrainAlone):
        from peers.tools.build.auto.work import run_alone, run_build

        if isinstance(job, AutoBuild):
            return run_build(job, send, is_asked_to_stop)
        return run_alone(job, send, is_asked_to_stop)
    tasks = _load_tasks(job, send)  # first, so that a broken task does not waste a stage's training

    new_model = str(Path(job.out, WEIGHTS_FOLDER))
    final_loss = None
    match job:
        case TrainStage():
            summary = _train_unless_done(job, send, is_asked_to_stop)
            if isinstance(summary, Stopped):
                return summary
            final_loss = summary.final_loss
            before = job.parent
            after = new_model
        case Score():
            before = job.model
            after = job.model
        case Rebase():
            before = job.before
            after = new_model
            model = load(job.base, job.device)
            for folder in job.adapters:
                model = _merge_adapter(model, folder)
            _save_model(model, _load_tokenizer(job.base), Path(after))
            put_licences(Path(job.base), Path(after))

    remarks = Remarks()
    held_out = _prepare_held_out(job, remarks)
    send(PhaseStarted(what="scoring", remarks=tuple(remarks.lines)))
    evaluation = evaluate(partial(load, device=job.device), job.base, before, after, held_out, job.scoring, tasks)
    return Done(evaluation=evaluation, final_loss=final_loss)


def _load_tasks(job: TrainStage | Score | Rebase, send: Callable[[FromWorker], None]) -> "TaskScorer | None":
    if not job.scoring.tasks:
        return None
    with importing():
        from peers.tools.build.tasks import TaskScorer
    return TaskScorer(job.scoring.tasks, Path(job.base), Path(job.out), send)


def _train_unless_done(
    job: TrainStage, send: Callable[[FromWorker], None], is_asked_to_stop: Callable[[], bool]
) -> _TrainingSummary | Stopped:
    summary = _read_summary(job)
    if summary is not None:
        return summary
    summary_path = Path(job.out, _SUMMARY_NAME)
    if summary_path.exists():
        send(PhaseStarted(what="loading", is_damaged=True))
        remove_file(summary_path)
    return _train_and_save(job, send, is_asked_to_stop)


def _train_rank(
    job: TrainStage, send: Callable[[FromWorker], None], is_asked_to_stop: Callable[[], bool]
) -> "tuple[Trained, Any]":
    """Do one rank's part of the training, and return its outcome and the tokenizer."""
    from peers.tools.build.training import train
    from peers.training.parallel import connect_ranks, rank_and_world_size

    ranks = connect_ranks(job.device, *rank_and_world_size())
    tokenizer = _load_tokenizer(job.parent)
    model = load(job.parent, job.device)
    reading = reading_of(Path(job.parent), model.config)
    return train(job, model, tokenizer, reading, send, is_asked_to_stop, ranks), tokenizer


def _train_and_save(
    job: TrainStage, send: Callable[[FromWorker], None], is_asked_to_stop: Callable[[], bool]
) -> _TrainingSummary | Stopped:
    """Train a stage and write its output, unless the parent asks to stop earlier."""
    trained, tokenizer = _train_rank(job, send, is_asked_to_stop)
    if not trained.is_finished:
        return Stopped(step=trained.step)

    out = Path(job.out)
    if job.method == "lora":
        _save_adapter(trained.model, out / ADAPTER_FOLDER)
        # Load both from disk, so that the scored model is the one that will be used, without the trainer's changes.
        model = _merge_adapter(load(job.parent, job.device), str(out / ADAPTER_FOLDER))
    else:
        model = trained.model
    _save_model(model, tokenizer, out / WEIGHTS_FOLDER)
    put_licences(Path(job.parent), out / WEIGHTS_FOLDER)

    for name in _output_folders(job):
        sync_folder(out / name)
    digests = {name: weights_digest(out / name) for name in _output_folders(job)}
    summary = _TrainingSummary(final_loss=trained.final_loss, digests=digests)
    replace_file(out / _SUMMARY_NAME, [msgspec.json.encode(summary)])
    return summary


def _read_summary(job: TrainStage) -> _TrainingSummary | None:
    """Return the summary of an earlier try, if that finished its training and all of its output is intact."""
    out = Path(job.out)
    try:
        summary = msgspec.json.decode(read_file(out / _SUMMARY_NAME) or b"", type=_TrainingSummary)
    except msgspec.DecodeError:  # missing, or from an earlier version without digests
        return None
    is_intact = all(matches_digest(out / name, summary.digests.get(name, "")) for name in _output_folders(job))
    return summary if is_intact else None


def _output_folders(job: TrainStage) -> tuple[str, ...]:
    return (ADAPTER_FOLDER, WEIGHTS_FOLDER) if job.method == "lora" else (WEIGHTS_FOLDER,)


def _prepare_held_out(job: Job, remarks: Remarks) -> dict[str, list[Path]]:
    """Convert the held-out files to plain text, and return their paths by language. Raises DataError."""
    all_files = job.scoring.files
    scratch = Path(job.out, "held_out")
    scratch.mkdir(exist_ok=True)
    text_paths = dict(zip(all_files, as_text_files(all_files, scratch, remarks), strict=True))
    return {language: [text_paths[file] for file in files] for language, files in job.scoring.held_out.items()}


def evaluate(
    load: Callable[[str], Any],
    base: str,
    before: str,
    after: str,
    held_out: HeldOut,
    scoring: Scoring,
    tasks: "TaskScorer | None" = None,
) -> Evaluation:
    """Score three model folders, one after another, on text and tasks, and also score the last one on canaries.

    `base` is the Shared Base, and `before` and `after` are the build's model before and after the job. Canaries are the
    random secrets that were planted in the training data. A result that is not finite is left out, so the quality check
    finds it missing.
    """
    bits_by_folder: dict[str, Mapping[str, float]] = {}
    part_bits: dict[str, float] = {}
    part_bytes = 0
    canaries: tuple[CanaryScore, ...] = ()
    for folder in dict.fromkeys((base, before, after)):  # two of them may be the same
        model = load(folder)
        reading = reading_of(Path(folder), model.config)
        bits_by_folder[folder] = language_scores(model, reading, held_out, scoring.window)
        if scoring.held_out_part is not None:
            # This imports transformers, which must not happen before Hub kernels have been ruled out.
            from peers.tools.build.held_out_loss import HeldOutScorer

            scorer = HeldOutScorer(scoring.held_out_part, reading)
            part_bits[folder] = scorer.bits_per_byte(model)
            part_bytes = scorer.scored_bytes
        if tasks is not None:
            tasks.score(folder, model)
        if folder == after:
            canaries = canary_scores(model, reading, scoring)

    languages: list[LanguageScore] = []
    for language, paths in held_out.items():
        if not all(language in bits for bits in bits_by_folder.values()):
            continue
        score = LanguageScore(
            language=language,
            is_own=language in scoring.own,
            base=bits_by_folder[base][language],
            before=bits_by_folder[before][language],
            after=bits_by_folder[after][language],
            scored_bytes=sum(min(path.stat().st_size, MAX_SCORED_BYTES // len(paths)) for path in paths),
        )
        languages.append(score)

    held_out_score = None
    if scoring.held_out_part is not None and all(map(math.isfinite, part_bits.values())):
        held_out_score = HeldOutScore(
            digest=scoring.held_out_part.digest,
            base=part_bits[base],
            before=part_bits[before],
            after=part_bits[after],
            scored_bytes=part_bytes,
        )
    task_scores = () if tasks is None else tasks.scores(base, before, after)
    return Evaluation(languages=tuple(languages), canaries=canaries, tasks=task_scores, held_out=held_out_score)


def language_scores(model: Any, reading: Reading, held_out: HeldOut, window: int) -> dict[str, float]:
    """Return the model's bits per byte in each language that can be measured."""
    bits: dict[str, float] = {}
    for language, paths in held_out.items():
        score = reading.scorer(paths, window)
        if score is not None:
            with suppress(ValueError):  # the text is too short to be scored
                bits[language] = score(model)
    return {language: value for language, value in bits.items() if math.isfinite(value)}


def canary_scores(model: Any, reading: Reading, scoring: Scoring) -> tuple[CanaryScore, ...]:
    """Return the exposure (see `peers.privacy.extraction`) of every canary that can be measured."""
    encode = encoder(reading)
    likelihood = causal_score(model, lambda text: encode(text.encode()))
    scores: list[CanaryScore] = []
    for canary in scoring.canaries:
        try:
            (exposure,) = measure(likelihood, [canary], scoring.alternatives, random.Random(_ALTERNATIVES_SEED))
        except DataError:
            continue  # the model gives a NaN
        scores.append(CanaryScore(rank=exposure.rank, alternatives=scoring.alternatives, exposure_bits=exposure.bits))
    return tuple(scores)


def load(folder: str, device: str = "cpu") -> Any:
    """Load a model in float32 from safetensors files. Raises ModelError."""
    from peers.models.pretrained import load_causal_lm

    try:
        model, _ = load_causal_lm(folder)
    except (OSError, ValueError, RuntimeError) as error:
        raise ModelError(f"transformers refuses the model in {folder}: {first_line(error)}") from None
    return model.to(device)


def _load_tokenizer(folder: str) -> Any:
    from peers.models.pretrained import load_tokenizer

    return load_tokenizer(folder)


def _save_adapter(model: Any, folder: Path) -> None:
    for config in model.peft_config.values():
        config.base_model_name_or_path = ""  # a path on this machine means nothing elsewhere
    model.save_pretrained(folder, safe_serialization=True)
    mark_weights(folder)
    remove_file(folder / "README.md", missing_ok=True)  # peft writes an empty form, and the model has its own card


def _save_model(model: Any, tokenizer: Any, folder: Path) -> None:
    """Write a model folder with its tokenizer and its stop tokens, marked as a member's own."""
    from peers.models.weights import make_config_portable

    for config in (model.config, model.generation_config):
        for name in ("eos_token_id", "pad_token_id"):
            if getattr(config, name) is None:
                setattr(config, name, getattr(tokenizer, name))
    setattr(model.config, DOMAIN_KEY, SOVEREIGN)
    model.save_pretrained(folder)
    make_config_portable(folder, "float32")
    tokenizer.save_pretrained(folder)
    make_tokenizer_portable(folder)
    put_stop_tokens(folder, model.config.to_json_string())
    mark_weights(folder)


def _merge_adapter(model: Any, folder: str) -> Any:
    """Return the model with an adapter's change added to its weights. Raises ModelError."""
    from peft import PeftModel

    try:
        return PeftModel.from_pretrained(model, folder).merge_and_unload()
    except (OSError, ValueError, RuntimeError, KeyError) as error:
        raise ModelError(f"the adapter in {folder} does not fit the model: {first_line(error)}") from None


if __name__ == "__main__":
    main()
