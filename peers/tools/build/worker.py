"""The build's worker, which reads the member's data: it trains a stage, or scores models.

Run as `python -m peers.tools.build.worker JOB`. The worker has no network. Its launcher (`swarm.sandbox`) leaves it
only the files of its job, its scratch folder, and a socket on which it reports progress. The worker ends with its
parent.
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
from peers.data.formats.remarks import Remarks
from peers.data.gather import as_text_files
from peers.models.files import put_licences, put_stop_tokens
from peers.models.reading import Reading, encoder, reading_of
from peers.models.scoring import MAX_SCORED_BYTES
from peers.privacy.extraction import causal_score, measure
from peers.provenance.mark import DOMAIN_KEY, SOVEREIGN, mark_weights
from peers.tools.build.jobs import (
    ADAPTER_FOLDER,
    WEIGHTS_FOLDER,
    Doing,
    Done,
    FromWorker,
    Job,
    Rebase,
    Score,
    Scoring,
    Stopped,
    TrainStage,
)
from peers.tools.build.manifest import CanaryScore, Evaluation, LanguageScore
from swarm.errors import DataError, ModelError, TapestryError, first_line
from swarm.net.lifeline import ignore_stop_signals
from swarm.node.lifecycle.heap import importing
from swarm.node.lifecycle.spawn import write_cause
from swarm.runtime.hub_code import forbid_hub_kernels
from swarm.sandbox.start import CONTROL_VARIABLE
from swarm.storage.disk import read_file, replace_file, sync_folder

if TYPE_CHECKING:
    from peers.tools.build.tasks import GateTasks
    from peers.tools.build.training import Trained

HeldOut = Mapping[str, Sequence[Path]]
"""Files of plain text by language."""
_SEED = 0
"""Seed of the secrets that canaries are ranked among, so that a model always gets the same score."""


def evaluate(
    load: Callable[[str], Any],
    base: str,
    before: str,
    after: str,
    held_out: HeldOut,
    scoring: Scoring,
    tasks: "GateTasks | None" = None,
) -> Evaluation:
    """Scores three model folders on text and tasks, and the last one on canaries. One is in memory at a time.

    A result that is not finite is left out, so the gate finds it missing.
    """
    known: dict[str, Mapping[str, float]] = {}
    canaries: tuple[CanaryScore, ...] = ()
    for folder in dict.fromkeys((base, before, after)):
        model = load(folder)
        reading = reading_of(Path(folder), model.config)
        known[folder] = language_scores(model, reading, held_out, scoring.window)
        if tasks is not None:
            tasks.score(folder, model)
        if folder == after:
            canaries = canary_scores(model, reading, scoring)
    languages = tuple(
        LanguageScore(
            language=language,
            is_own=language in scoring.own,
            base=known[base][language],
            before=known[before][language],
            after=known[after][language],
            scored_bytes=sum(min(path.stat().st_size, MAX_SCORED_BYTES // len(paths)) for path in paths),
        )
        for language, paths in held_out.items()
        if all(language in scores for scores in known.values())
    )
    return Evaluation(languages=languages, canaries=canaries, tasks=tasks.scores(base, before, after) if tasks else ())


def language_scores(model: Any, reading: Reading, held_out: HeldOut, window: int) -> dict[str, float]:
    """Bits per byte by language, without languages that cannot be measured."""
    found: dict[str, float] = {}
    for language, paths in held_out.items():
        if (score := reading.scorer(paths, window)) is not None:
            with suppress(ValueError):  # the text is too short to be scored
                found[language] = score(model)
    return {language: value for language, value in found.items() if math.isfinite(value)}


def canary_scores(model: Any, reading: Reading, scoring: Scoring) -> tuple[CanaryScore, ...]:
    """The exposure (peers.privacy.extraction) of every canary that can be measured."""
    encode = encoder(reading)
    likelihood = causal_score(model, lambda text: encode(text.encode()))
    found: list[CanaryScore] = []
    for canary in scoring.canaries:
        try:
            (exposure,) = measure(likelihood, [canary], scoring.alternatives, random.Random(_SEED))
        except DataError:
            continue  # the model gives a NaN
        found.append(CanaryScore(rank=exposure.rank, alternatives=scoring.alternatives, exposure_bits=exposure.bits))
    return tuple(found)


OFFLINE = ("HF_HUB_OFFLINE", "HF_DATASETS_OFFLINE", "TRANSFORMERS_OFFLINE", "HF_HUB_DISABLE_TELEMETRY")
"""Keeps libraries from trying to download files: the worker has no network."""
_TRAINED = "trained.json"
"""A file below `out` with `_Trained`, written once all of a stage's output is on disk."""


class _Trained(msgspec.Struct, frozen=True, kw_only=True):
    """The record of a stage that was trained and written."""

    final_loss: float | None
    digests: dict[str, str]
    """`weights_digest` of the folders that the stage made, below `out`."""


def main() -> None:
    forbid_hub_kernels()
    os.environ.update(dict.fromkeys(OFFLINE, "1"))
    ignore_stop_signals()  # Ctrl+C reaches the whole terminal; the parent decides
    job: Job = msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Job)
    if CONTROL_VARIABLE not in os.environ:  # another rank: it trains with the first, which does everything else
        assert isinstance(job, TrainStage), "nothing else has several ranks"
        _import_for(job)
        _fit(job, lambda message: None, lambda: False)
        os._exit(0)
    control = socket.socket(fileno=int(os.environ[CONTROL_VARIABLE]))

    def tell(message: FromWorker) -> None:
        control.sendall(msgspec.json.encode(message) + b"\n")

    def is_asked_to_stop() -> bool:
        return bool(select.select([control], [], [], 0)[0])

    try:
        tell(run_job(job, tell, is_asked_to_stop))
    except TapestryError as error:
        write_cause(error)
        sys.exit(1)
    except OSError as error:
        write_cause(TapestryError(f"{error.filename or 'the build'}: {error.strerror or error}"))
        sys.exit(1)
    os._exit(0)  # skips torch's cleanup, which would take seconds


def _import_for(job: Job) -> None:
    with importing():
        # Silences libraries: their warnings are for programmers.
        from transformers.utils import logging

        warnings.simplefilter("ignore")
        logging.set_verbosity_error()
        logging.disable_progress_bar()
        import_module("peers.tools.build.training" if isinstance(job, TrainStage) else "transformers.modeling_utils")


def run_job(job: Job, tell: Callable[[FromWorker], None], is_asked_to_stop: Callable[[], bool]) -> Done | Stopped:
    """Does a job. Raises TapestryError."""
    tell(Doing(what="loading"))
    _import_for(job)
    out, final_loss = Path(job.out), None
    tasks = _tasks(job, tell)
    match job:
        case TrainStage():
            done = _kept(job)
            if done is None and (out / _TRAINED).exists():
                tell(Doing(what="loading", is_damaged=True))
                (out / _TRAINED).unlink()
            done = done or _train(job, tell, is_asked_to_stop)
            if isinstance(done, Stopped):
                return done
            final_loss = done.final_loss
            before, after = job.parent, str(out / WEIGHTS_FOLDER)
        case Score():
            before = after = job.model
        case Rebase():
            before, after = job.before, str(out / WEIGHTS_FOLDER)
            model = load(job.base, job.device)
            for folder in job.adapters:
                model = _with_adapter(model, folder)
            _save(model, _tokenizer(job.base), Path(after))
            put_licences(Path(job.base), Path(after))
    held_out = _held_out(job, remarks := Remarks())
    tell(Doing(what="scoring", remarks=tuple(remarks.lines)))
    evaluation = evaluate(partial(load, device=job.device), job.base, before, after, held_out, job.scoring, tasks)
    return Done(evaluation=evaluation, final_loss=final_loss)


def _tasks(job: Job, tell: Callable[[FromWorker], None]) -> "GateTasks | None":
    """Loads the gate's tasks. A broken one must not cost the training of a stage."""
    if not job.scoring.tasks:
        return None
    with importing():
        from peers.tools.build.tasks import GateTasks
    return GateTasks(job.scoring.tasks, Path(job.base), Path(job.out), tell)


def _fit(
    job: TrainStage, tell: Callable[[FromWorker], None], is_asked_to_stop: Callable[[], bool]
) -> "tuple[Trained, Any]":
    """One rank's part of a stage. Returns its outcome and the tokenizer."""
    from peers.tools.build.training import train
    from peers.training.parallel import connect_ranks, rank_and_world_size

    ranks = connect_ranks(job.device, *rank_and_world_size())
    tokenizer, model = _tokenizer(job.parent), load(job.parent, job.device)
    reading = reading_of(Path(job.parent), model.config)
    return train(job, model, tokenizer, reading, tell, is_asked_to_stop, ranks), tokenizer


def _train(
    job: TrainStage, tell: Callable[[FromWorker], None], is_asked_to_stop: Callable[[], bool]
) -> _Trained | Stopped:
    """Trains a stage and writes its output, unless the parent asks to stop earlier."""
    out, (trained, tokenizer) = Path(job.out), _fit(job, tell, is_asked_to_stop)
    if not trained.is_finished:
        return Stopped(step=trained.step)
    if job.method == "lora":
        folder = out / ADAPTER_FOLDER
        for config in trained.model.peft_config.values():
            config.base_model_name_or_path = ""  # a path on this machine means nothing elsewhere
        trained.model.save_pretrained(folder, safe_serialization=True)
        mark_weights(folder)
        (folder / "README.md").unlink(missing_ok=True)  # an empty form; the model has its own card
        # Loaded again from disk: the scored model is the one that will be used, without the trainer's changes.
        model = _with_adapter(load(job.parent, job.device), str(folder))
    else:
        model = trained.model
    _save(model, tokenizer, out / WEIGHTS_FOLDER)
    put_licences(Path(job.parent), out / WEIGHTS_FOLDER)
    for name in _made(job):
        sync_folder(out / name)
    digests = {name: weights_digest(out / name) for name in _made(job)}
    done = _Trained(final_loss=trained.final_loss, digests=digests)
    replace_file(out / _TRAINED, [msgspec.json.encode(done)])
    return done


def _kept(job: TrainStage) -> _Trained | None:
    """The stage's earlier output, if it was trained to its end and is all intact."""
    out = Path(job.out)
    try:
        done = msgspec.json.decode(read_file(out / _TRAINED) or b"", type=_Trained)
    except msgspec.DecodeError:  # missing, or from an earlier version without digests
        return None
    return done if all(matches_digest(out / name, done.digests.get(name, "")) for name in _made(job)) else None


def _made(job: TrainStage) -> tuple[str, ...]:
    return (ADAPTER_FOLDER, WEIGHTS_FOLDER) if job.method == "lora" else (WEIGHTS_FOLDER,)


def _held_out(job: Job, remarks: Remarks) -> dict[str, list[Path]]:
    """The text to score on, by language. Raises DataError."""
    of_all = job.scoring.files
    (scratch := Path(job.out, "held_out")).mkdir(exist_ok=True)
    text = dict(zip(of_all, as_text_files(of_all, scratch, remarks), strict=True))
    return {language: [text[file] for file in files] for language, files in job.scoring.held_out.items()}


def load(folder: str, device: str = "cpu") -> Any:
    """A model in float32 from safetensors files. Raises ModelError."""
    from peers.models.pretrained import load_causal_lm

    try:
        model, _ = load_causal_lm(folder)
    except (OSError, ValueError, RuntimeError) as error:
        raise ModelError(f"transformers refuses the model in {folder}: {first_line(error)}") from None
    return model.to(device)


def _tokenizer(folder: str) -> Any:
    from peers.models.pretrained import load_tokenizer

    return load_tokenizer(folder)


def _save(model: Any, tokenizer: Any, folder: Path) -> None:
    """Writes a model folder with its tokenizer, marked as a member's own.

    Its config names the token that ends an answer, where generation stops.
    """
    for config in (model.config, model.generation_config):
        for name in ("eos_token_id", "pad_token_id"):
            if getattr(config, name) is None:
                setattr(config, name, getattr(tokenizer, name))
    setattr(model.config, DOMAIN_KEY, SOVEREIGN)
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    put_stop_tokens(folder, model.config.to_json_string())
    mark_weights(folder)


def _with_adapter(model: Any, folder: str) -> Any:
    """The model with an adapter's change added to its weights. Raises ModelError."""
    from peft import PeftModel

    try:
        return PeftModel.from_pretrained(model, folder).merge_and_unload()
    except (OSError, ValueError, RuntimeError, KeyError) as error:
        raise ModelError(f"the adapter in {folder} does not fit the model: {first_line(error)}") from None


if __name__ == "__main__":
    main()
