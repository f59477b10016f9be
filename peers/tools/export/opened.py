"""Opens the SOURCE_OR_MODEL of `tapestry sample` and `eval` as a model, with all that is known of its run.

The model computes in float32. That of an adapter run keeps its weights in 16 bits, merged or not.
"""

import os
from contextlib import suppress
from dataclasses import dataclass, replace
from glob import glob
from pathlib import Path
from typing import Any

from transformers import PreTrainedModel
from transformers.utils import logging as transformers_logging

from peers.data.tokenizer import tokenizer_files
from peers.models.adapter_folder import frozen_named_in, on_frozen, read_adapter
from peers.models.byte_tokenizer import write_tokenizer
from peers.models.card import CHARTER_COPY, read_place
from peers.models.files import ADAPTER_CONFIG_NAME, files_of, frozen_of
from peers.models.frozen import load_frozen
from peers.models.frozen_files import require_frozen
from peers.models.locate import resolve
from peers.models.weights import load_model, model_with, with_settings
from peers.tools.export.source import Fetcher, read_source
from peers.tools.lineage.base import longest_in
from peers.tools.lineage.history import read_run, run_in
from swarm.chain.run import Run
from swarm.charter.manifest import Model
from swarm.errors import ModelError, UsageError
from swarm.net.invite import Invite
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.storage.shared_base import EXPORT


@dataclass
class Opened:
    """A model that is ready to compute."""

    model: PreTrainedModel
    tokenizer: Path
    """The folder with the tokenizer's files."""
    run: Run | None = None
    round: int | None = None
    source: Path | Invite | None = None
    """The place that may have other rounds of the run."""

    @property
    def longest(self) -> int | None:
        """The context length in tokens; None if the model has no limit."""
        return longest_in(self.model.config.get_text_config().to_dict())


def open_model(text: str, round_number: int | None, fetcher: Fetcher) -> Opened:
    """The model that a word names. Raises a TapestryError that names the remedy."""
    transformers_logging.set_verbosity_error()
    transformers_logging.disable_progress_bar()
    source = read_source(text)
    if source is not None:
        verified = replace(fetcher, check=_require_config).base(source, round_number)
        run = verified.run
        files = files_of(verified.state, run.charter.model)
        if run.charter.model.is_adapter:
            fetcher.frozen(source, verified)
            fetcher.say("loading the frozen weights")
            model = on_frozen(run.charter.model, verified.base_N, frozen_of(verified.state, run.charter.model), files)
        else:
            model = model_with(run.charter.model, verified.base_N, files)
        opened = Opened(model, files or fetcher.scratch, run, verified.mark.round, source)
    elif round_number is not None:
        raise UsageError(f"--round is for a state folder or an invite, and {text} is neither: leave it out")
    else:
        fetcher.say("loading the model")
        opened = open_folder(text)
    opened.model.eval()
    if opened.run is not None and not opened.run.charter.model.tokenizer_digest:
        opened = replace(opened, tokenizer=fetcher.scratch / "bytes")
        write_tokenizer(opened.tokenizer, opened.longest or 0)
    if not tokenizer_files(opened.tokenizer):
        raise ModelError(f"{text} has no tokenizer: put its files beside the weights")
    return opened


def open_folder(text: str) -> Opened:
    """The model of a folder or a Hugging Face id. Raises as `open_model`."""
    if text.endswith(".gguf") or (glob("*.gguf", root_dir=text) and not glob("*.safetensors", root_dir=text)):  # noqa: PTH207
        raise UsageError(f"{text} is a GGUF, which llama.cpp reads: give a folder of `tapestry export --format hf`")
    folder = resolve(text).folder
    parent = folder.absolute().parent
    state = parent if (parent / CHARTER_NAME).is_file() else None
    if folder.name == EXPORT and state is not None:
        run = read_run(state, None)
        return Opened(_load(folder, run.charter.model, state), folder, run, None, state)
    if not (folder / CHARTER_COPY).is_file():
        return Opened(load_model(folder), folder)
    place = read_place(folder)
    run = run_in(folder / CHARTER_COPY, None if place is None else place.run_id)
    return Opened(_load(folder, run.charter.model, state), folder, run, None if place is None else place.round)


def _load(folder: Path, model: Model, state: Path | None) -> Any:
    """The model of a run's folder, which may lie in a state folder."""
    if not model.is_adapter:
        return load_model(folder)
    if not (folder / ADAPTER_CONFIG_NAME).exists():
        return with_settings(load_frozen(folder), folder).eval()
    base_N = read_adapter(folder, model)
    if base_N is None:
        raise ModelError(f"the adapter in {folder} is damaged, or not that of the charter beside it: export it again")
    return on_frozen(model, base_N, _frozen_for(folder, model, state), folder)


def _frozen_for(folder: Path, model: Model, state: Path | None) -> Path:
    """The verified frozen weights for an adapter's folder."""
    if state is not None:
        with suppress(ModelError):
            return frozen_of(state, model)
    named = frozen_named_in(folder)
    try:
        # Unlike `Path.is_dir`, this takes a name that is too long as missing.
        return require_frozen(Path(named), model) if os.path.isdir(named) else frozen_of(None, model)  # noqa: PTH112
    except (ModelError, UsageError) as error:
        raise ModelError(
            f"the adapter needs its frozen model ({error}): write that model's folder as base_model_name_or_path "
            f"into {folder / ADAPTER_CONFIG_NAME}"
        ) from None


def _require_config(run: Run) -> None:
    if not run.charter.model.config_json:
        raise ModelError("this run's members bring the model themselves: `tapestry export` writes its weights for them")
