"""Opens the SOURCE_OR_MODEL of `tapestry sample` and `eval` as a float32 model, with all that is known of its run."""

from dataclasses import dataclass, replace
from glob import glob
from pathlib import Path

from transformers import PreTrainedModel
from transformers.utils import logging as transformers_logging

from peers.data.tokenizer import tokenizer_files
from peers.export.source import Fetcher, read_source
from peers.lineage.base import longest_in
from peers.lineage.history import read_run, run_in
from peers.models.byte_tokenizer import write_tokenizer
from peers.models.card import CHARTER_COPY, read_place
from peers.models.files import files_of
from peers.models.locate import resolve
from peers.models.weights import load_model, model_with
from swarm.errors import ModelError, UsageError
from swarm.net.invite import Invite
from swarm.node.paths import CHARTER_NAME
from swarm.state.run import Run
from swarm.state.shared_base import EXPORT


@dataclass(frozen=True)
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
        model = model_with(run.charter.model, verified.base_N, files)
        opened = Opened(model, files or fetcher.scratch, run, verified.mark.round, source)
    elif round_number is not None:
        raise UsageError(f"--round is for a state folder or an invite, and {text} is neither: leave it out")
    else:
        fetcher.say("loading the model")
        opened = _from_folder(text)
    opened.model.eval()
    if opened.run is not None and not opened.run.charter.model.tokenizer_digest:
        opened = replace(opened, tokenizer=fetcher.scratch / "bytes")
        write_tokenizer(opened.tokenizer, opened.longest or 0)
    if not tokenizer_files(opened.tokenizer):
        raise ModelError(f"{text} has no tokenizer: put its files beside the weights")
    return opened


def _from_folder(text: str) -> Opened:
    if text.endswith(".gguf") or (glob("*.gguf", root_dir=text) and not glob("*.safetensors", root_dir=text)):  # noqa: PTH207
        raise UsageError(f"{text} is a GGUF, which llama.cpp reads: give a folder of `tapestry export --format hf`")
    folder = resolve(text).folder
    model, state = load_model(folder), folder.absolute().parent
    if folder.name == EXPORT and (state / CHARTER_NAME).is_file():
        return Opened(model, folder, read_run(state, None), None, state)
    if not (folder / CHARTER_COPY).is_file():
        return Opened(model, folder)
    place = read_place(folder)
    run = run_in(folder / CHARTER_COPY, None if place is None else place.run_id)
    return Opened(model, folder, run, None if place is None else place.round)


def _require_config(run: Run) -> None:
    if not run.charter.model.config_json:
        raise ModelError("this run's members bring the model themselves: `tapestry export` writes its weights for them")
