"""Loads the model for `tapestry sample` and `tapestry eval` from a state folder, an invite, a folder or the hub.

The model is loaded onto the CPU in float32. The exception is an *adapter run*, which trains only a LoRA adapter for a
frozen model: its weights stay in 16 bits, whether the adapter is merged into them or not.
"""

import os
from contextlib import suppress
from dataclasses import dataclass, replace
from glob import glob
from pathlib import Path
from typing import Any

import numpy as np
from transformers import PreTrainedModel
from transformers.utils import logging as transformers_logging

from peers.data.tokenizer import tokenizer_files
from peers.models import hub
from peers.models.card import CHARTER_COPY, read_card_position
from peers.models.files import ADAPTER_CONFIG_NAME, files_of
from peers.models.locate import resolve
from peers.models.lora.adapter_folder import frozen_named_in, load_adapted_base, read_adapter
from peers.models.lora.frozen import load_frozen
from peers.models.lora.frozen_sources import frozen_of, require_frozen
from peers.models.reading import write_tokenizer
from peers.models.weights import (
    adopted_buffers,
    load_model,
    model_from_base,
    with_settings,
)
from peers.provenance.mark import BUILD_MANIFEST_NAME, MODEL_FOLDER
from peers.provenance.withdrawn import is_affected
from peers.tools.export.best_round import RoundChoice, choose_best
from peers.tools.export.local_model import withdrawal_warnings
from peers.tools.export.source import BaseFetcher, read_source
from peers.tools.lineage.history import read_run, read_run_from_charter
from peers.tools.lineage.notices import withdrawal_lines
from swarm.chain.run import Run
from swarm.charter.model import Model, context_of
from swarm.errors import ModelError, UsageError
from swarm.net.invite import Invite
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.storage.shared_base import EXPORT


@dataclass
class LoadedModel:
    """A model that is ready to compute, with what is known about its origin."""

    model: PreTrainedModel
    tokenizer: Path
    """The folder with the tokenizer's files."""
    run: Run | None = None
    """The run that produced the model, or None if it comes from no run."""
    round: int | None = None
    source: Path | Invite | None = None
    """The state folder or invite from which other rounds of the run may be available."""

    @property
    def context_length(self) -> int | None:
        """The context length in tokens; None if the model has no limit."""
        return context_of(self.model.config.get_text_config().to_dict())


def open_model(argument: str, round_number: RoundChoice, fetcher: BaseFetcher) -> LoadedModel:
    """Load the model that a SOURCE_OR_MODEL argument names. Raises a TapestryError that names the remedy."""
    transformers_logging.set_verbosity_error()
    transformers_logging.disable_progress_bar()
    source = read_source(argument)
    if source is not None:
        loaded = _open_from_run(source, round_number, fetcher)
    elif round_number is not None:
        raise UsageError(f"--round is for a state folder or an invite, and {argument} is neither: leave it out")
    else:
        fetcher.report("loading the model")
        loaded = open_folder(argument)
        fetcher.report("checking the model for withdrawn data")
        for line in withdrawal_warnings(loaded.tokenizer):  # the tokenizer's folder is also the model's
            fetcher.warn(line)
    loaded.model.eval()

    has_byte_tokens = loaded.run is not None and not loaded.run.charter.model.tokenizer_digest
    if has_byte_tokens:
        loaded = replace(loaded, tokenizer=fetcher.scratch / "bytes")
        write_tokenizer(loaded.tokenizer, loaded.context_length or 0)
    if not tokenizer_files(loaded.tokenizer):
        raise ModelError(f"{argument} has no tokenizer: put its files beside the weights")
    return loaded


def _open_from_run(source: Path | Invite, round_number: RoundChoice, fetcher: BaseFetcher) -> LoadedModel:
    if round_number == "best":
        best = choose_best(source)
        fetcher.warn(best.reason)
        round_number = best.round
    verified = replace(fetcher, check=_require_config).get_base(source, round_number)
    if is_affected(verified.withdrawals):
        for line in withdrawal_lines(verified.withdrawals):
            fetcher.warn(line)
    spec = verified.run.charter.model
    files = files_of(verified.state, spec)
    if spec.is_adapter:
        fetcher.get_frozen_weights(source, verified)
        fetcher.report("loading the frozen weights")
        model = load_adapted_base(spec, verified.base_N, frozen_of(verified.state, spec), files)
    else:
        buffers = adopted_buffers(spec, files)
        model = with_settings(model_from_base(spec.config_json, verified.base_N, buffers), files)
    return LoadedModel(model, files or fetcher.scratch, verified.run, verified.position.round, source)


def _require_config(run: Run) -> None:
    if not run.charter.model.config_json:
        raise ModelError("this run's members bring the model themselves: `tapestry export` writes its weights for them")


def open_folder(argument: str) -> LoadedModel:
    """Load the model in a folder or a build, or the one with a Hugging Face id. Raises as `open_model`."""
    if _is_gguf(argument):
        raise UsageError(f"{argument} is a GGUF, which llama.cpp reads: give a folder of `tapestry export --format hf`")
    folder = resolve(argument).folder
    if (folder / BUILD_MANIFEST_NAME).is_file():
        folder /= MODEL_FOLDER
        if not folder.is_dir():
            raise ModelError(f"the build {argument} has no model yet: finish a stage with `tapestry build run` first")
    parent = folder.absolute().parent
    state = parent if (parent / CHARTER_NAME).is_file() else None

    if folder.name == EXPORT and state is not None:  # the model folder that a peer keeps in its state folder
        run = read_run(state, None)
        return LoadedModel(_load_run_folder(folder, run.charter.model, state), folder, run, source=state)
    if not (folder / CHARTER_COPY).is_file():  # a model that comes from no run
        return LoadedModel(load_model(folder), folder)

    origin = read_card_position(folder)
    run = read_run_from_charter(folder / CHARTER_COPY, None if origin is None else origin.run_id)
    if run.charter.model.named_tensors and not (folder / hub.CONFIG_NAME).exists():
        raise ModelError(f"{argument} holds its members' own model: load it with safetensors.torch.load_model")
    model = _load_run_folder(folder, run.charter.model, state)
    return LoadedModel(model, folder, run, None if origin is None else origin.round)


def _is_gguf(argument: str) -> bool:
    if argument.endswith(".gguf"):
        return True
    return bool(glob("*.gguf", root_dir=argument)) and not glob("*.safetensors", root_dir=argument)  # noqa: PTH207


def _load_run_folder(folder: Path, spec: Model, state: Path | None) -> Any:
    """Load a model folder that a run has produced. `state` is the state folder that it is in, if any."""
    if not spec.is_adapter:
        return load_model(folder)
    is_merged = not (folder / ADAPTER_CONFIG_NAME).exists()
    if is_merged:
        return with_settings(load_frozen(folder), folder).eval()
    return load_adapted_base(spec, read_run_adapter(folder, spec), find_frozen_weights(folder, spec, state), folder)


def read_run_adapter(folder: Path, spec: Model) -> np.ndarray:
    """Return the factors of the run's adapter in a folder. Raises ModelError."""
    base_N = read_adapter(folder, spec)
    if base_N is None:
        raise ModelError(f"the adapter in {folder} is damaged, or not that of the charter beside it: export it again")
    return base_N


def find_frozen_weights(folder: Path, spec: Model, state: Path | None) -> Path:
    """Return the verified frozen weights for the adapter in a folder."""
    if state is not None:
        with suppress(ModelError):
            return frozen_of(state, spec)
    configured = frozen_named_in(folder)
    try:
        # Unlike `Path.is_dir`, this treats a name that is too long as missing.
        if os.path.isdir(configured) and hub.has_weights(Path(configured)):  # noqa: PTH112
            return require_frozen(Path(configured), spec)
        return frozen_of(None, spec)
    except (ModelError, UsageError) as error:
        raise ModelError(
            f"the adapter needs its frozen model ({error}): run `tapestry sample INVITE` once, which downloads it, or "
            f"write that model's folder as base_model_name_or_path into {folder / ADAPTER_CONFIG_NAME}"
        ) from None
