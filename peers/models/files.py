"""Finds and copies the files that belong to a model besides its config and weights, such as tokenizer and licence.

`swarm.corpora.model_files` carries them to every peer. They come from the run's founder, who may be a stranger, so only
files with the names below reach a model folder, and none of them is code.
"""

import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from peers.data.tokenizer import TOKENIZER_FILES, TOKENIZER_FOLDER, find_tokenizer, original_file, read_json_object
from peers.models.lora.frozen_sources import require_only_listed
from swarm.charter.model import Model, text_config
from swarm.charter.rules import MAX_ORIGIN_CHARACTERS
from swarm.corpora import frozen, mailbox, model_files
from swarm.errors import ModelError, NetworkError
from swarm.sandbox.start import SCRATCH_NAME
from swarm.text.escaping import printable

if TYPE_CHECKING:
    from swarm.node.training.link import TrainerEnd

GENERATION_NAME = "generation_config.json"
BUFFERS_NAME = "buffers.safetensors"
"""The file with a checkpoint's tensors that are not parameters, such as a router's bias. They stay as adopted."""
FLOAT32_NAME = "float32.json"
"""The file that lists the tensors which a 16-bit checkpoint holds in float32."""
CARD_NAME = "README.md"
ORIGINAL_CARD_NAME = "ORIGINAL_README.md"
ADAPTER_NAME = "adapter_model.safetensors"
ADAPTER_CONFIG_NAME = "adapter_config.json"

_POLL_INTERVAL_S = 0.5
_SETTINGS = (
    GENERATION_NAME,
    "chat_template.json",
    "preprocessor_config.json",
    "processor_config.json",
    "video_preprocessor_config.json",
)
_TEMPLATE = re.compile(r"additional_chat_templates/[\w-]{1,80}\.jinja", re.ASCII)
_LEGAL = re.compile(
    r"[\w-]{0,40}(licen[cs]e|notice|copying|(use|usage)_policy)[\w-]{0,40}(\.\d)?(\.(txt|md|rst|pdf))?",
    re.ASCII | re.IGNORECASE,
)


def read_files(folder: Path) -> dict[str, bytes]:
    """Return the files of a checkpoint folder that go with its weights, by name. Raises ModelError."""
    try:
        paths = {name: original_file(folder, name) for name in _list_known_files(folder)}
        if (folder / CARD_NAME).is_file():
            paths[ORIGINAL_CARD_NAME] = folder / CARD_NAME
        require_size(sum(path.stat().st_size for path in paths.values()), folder)
        return {name: path.read_bytes() for name, path in paths.items()}
    except OSError as error:
        raise ModelError(f"{error.filename} cannot be read: {error.strerror}") from None


def require_size(size_bytes: int, folder: Path) -> None:
    """Check that peers will accept files of this total size. Raises ModelError."""
    if size_bytes > model_files.MAX_BYTES:
        limit = f"{model_files.MAX_BYTES / 1e6:.0f} MB"
        raise ModelError(f"tokenizer, licence and buffers in {folder} take more than {limit}: adopt another model")


def front_matter(card: bytes) -> dict[str, Any]:
    """Return the YAML fields at the top of a model card, or none if they cannot be read."""
    import yaml

    match = re.match(r"\s*---\s*\n(.*?)\n---", card.decode("utf-8-sig", "replace"), re.DOTALL)
    if match is None:
        return {}
    try:
        fields = yaml.safe_load(match[1])
    except yaml.YAMLError, ValueError, RecursionError:
        return {}
    return fields if isinstance(fields, dict) else {}


def licence_in(card: bytes) -> str:
    """Return the licence that the front matter of a model card names, or "" if it names none."""
    fields = front_matter(card)
    value = fields.get("license_name") or fields.get("license")
    values = value if isinstance(value, list) else [value]
    names = [name for name in values if isinstance(name, str)]
    return printable(" AND ".join(names))[:MAX_ORIGIN_CHARACTERS]


def await_files(node: "TrainerEnd", state: Path, model: Model) -> Path:
    """Wait until a trainer's node has fetched and checked the model's files, and return their folder.

    Raises:
        NetworkError: The node ended first.
    """
    _wait_for_node(node, mailbox.has_model_files, state, "the model's files")
    folder = state / model_files.FOLDER_NAME
    return folder if model.files_digest else folder / TOKENIZER_FOLDER


def await_frozen(node: "TrainerEnd", state: Path, model: Model) -> Path:
    """Wait until a trainer's peer has found and checked the frozen weights, and return their folder.

    Raises:
        NetworkError: The node ended first.
    """
    _wait_for_node(node, mailbox.has_frozen, state, "the frozen weights")
    folder = frozen.folder_in(state, model.adapter)
    return require_only_listed(folder.path, folder)


def _wait_for_node(node: "TrainerEnd", have_arrived: Callable[[Path], bool], state: Path, what: str) -> None:
    while not have_arrived(state / SCRATCH_NAME):
        if node.has_message(_POLL_INTERVAL_S):
            raise NetworkError(f"the node ended before {what} were here")


def files_of(state: Path, model: Model) -> Path | None:
    """Return the verified folder with a model's files inside a state folder, or None if the run has no such files.

    Raises:
        ModelError: The files are missing or changed.
    """
    if not model.files_digest:
        return find_tokenizer(state, model.tokenizer_digest) if model.tokenizer_digest else None

    folder = model_files.open_verified(state, model.files_digest)
    if folder is None:
        raise ModelError(
            f"{state / model_files.FOLDER_NAME} lacks files of this run's model, or they were changed: "
            "start the peer, which fetches them again"
        )
    return folder.path


def put_files(files: Path, folder: Path) -> None:
    """Copy tokenizer, settings and licences from `files` into a model folder. Raises OSError or ModelError."""
    for name in _list_known_files(files):
        (folder / name).parent.mkdir(exist_ok=True)
        shutil.copyfile(original_file(files, name), folder / name)


def put_stop_tokens(folder: Path, config_json: str) -> None:
    """Make a folder's model stop generating where training with its tokenizer ends an answer.

    Raises:
        OSError, ModelError: The folder's files cannot be read or written.
    """
    from peers.data.chat.stops import stop_tokens  # imports numpy

    path = folder / GENERATION_NAME
    config = json.loads(config_json)
    config = text_config(config) | {key: value for key, value in config.items() if value is not None}
    stored_settings = read_json_object(path)
    # transformers takes these from the config only while the folder has no generation settings.
    config_settings = {key: config.get(key) for key in ("bos_token_id", "eos_token_id", "pad_token_id")}
    settings = stored_settings or config_settings

    eos = settings.get("eos_token_id")
    stops = stop_tokens(folder, eos)
    is_already_stored = bool(stored_settings) and stops in (eos, [eos])
    if stops and not is_already_stored:
        settings.pop("_from_model_config", None)  # transformers 4 would go back to the config's tokens
        path.write_text(json.dumps(settings | {"eos_token_id": stops}, indent=2) + "\n", encoding="utf-8")


def put_licences(files: Path | None, folder: Path) -> None:
    """Copy only the licences and the original model card from `files` into a folder. Raises OSError."""
    if files is not None:
        for name in filter(_is_legal, _list_known_files(files)):
            shutil.copyfile(files / name, folder / name)


def _list_known_files(folder: Path) -> list[str]:
    """Return the relative names of those files in a folder that may travel with a model."""
    paths = (*folder.iterdir(), *folder.glob("additional_chat_templates/*"))
    names = sorted(path.relative_to(folder).as_posix() for path in paths if path.is_file())
    known = (*TOKENIZER_FILES, *_SETTINGS)
    return [name for name in names if name in known or _is_legal(name) or _TEMPLATE.fullmatch(name)]


def _is_legal(name: str) -> bool:
    return name == ORIGINAL_CARD_NAME or _LEGAL.fullmatch(name) is not None
