"""Writes a build or a model folder (`local_model.py`) as a folder for transformers, peft or llama.cpp.

Weights keep their bits, and are copied from file to file or converted one tensor at a time. Of the other files, only
those go along that belong to a model, so nothing else of a build or a training folder can leave by accident.
"""

import math
import shutil
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from safetensors import SafetensorError, safe_open

from peers.data.digests import require_digest
from peers.data.portable_tokenizer import make_pinned_tokenizer_portable
from peers.data.tokenizer import TOKENIZER_NAME, read_json_object
from peers.models.card import CHARTER_COPY
from peers.models.files import ADAPTER_CONFIG_NAME, ADAPTER_NAME, CARD_NAME, put_files, put_stop_tokens
from peers.models.hub import CONFIG_NAME, INDEX_NAME, weight_names
from peers.models.lora.joining import join_adapters
from peers.models.lora.merge import save_merged
from peers.models.pretrained import load_config
from peers.models.weights import make_config_portable
from peers.provenance.mark import mark_weights
from peers.tools.build.manifest import BuildManifest
from peers.tools.export.gguf_model import read_config
from peers.tools.export.loading import find_frozen_weights, read_run_adapter
from peers.tools.export.local_card import local_model_card
from peers.tools.export.local_model import LocalModel
from peers.tools.export.write import Export, convert_to_gguf
from peers.tools.lineage.withdrawal_evidence import EVIDENCE_NAME
from swarm.errors import ModelError, StateError, UsageError, first_line
from swarm.sovereignty.ledger import LEDGER_NAME

_DTYPE_NAMES = {"F32": "float32", "F16": "float16", "BF16": "bfloat16"}
_OWNER_ONLY = 0o700


def check_destination(model: LocalModel, out: Path) -> None:
    """Check that an export may be written to `out`. Raises UsageError or StateError."""
    parents = out.resolve().parents
    if model.root.resolve() in parents:
        raise UsageError(f"{out} would be inside {model.root}, which is being exported: give an --out elsewhere")
    if model.is_private:
        for folder in parents:
            if (folder / LEDGER_NAME).is_file():
                raise StateError(
                    f"{folder} is a peer's state folder, which its network process can open: give a private model an "
                    "--out elsewhere"
                )


def export_local_model(
    model: LocalModel, request: Export, scratch: Path, report: Callable[[str], None]
) -> tuple[str, list[str]]:
    """Build the export in `scratch` and move it to its place. Return the weights' dtype, and warnings.

    Raises:
        TapestryError: the model cannot be written in this format or dtype, or the disk is too small.
        OSError: a file cannot be read or written.
    """
    folder = scratch / "hf"
    folder.mkdir()
    if request.form == "peft":
        dtype = _write_adapter(model, request, folder)
    elif model.is_adapter:
        dtype = _write_merged(model, request, folder, report)
    else:
        report("copying the model")
        dtype = _write_whole(model, request, folder)
    make_pinned_tokenizer_portable(folder)
    (folder / CARD_NAME).write_bytes(local_model_card(model, request.form, dtype))

    warnings: list[str] = []
    if request.form == "gguf":
        warnings = convert_to_gguf(folder, scratch / "gguf", model.name, report, is_private=model.is_private)
        folder = scratch / "gguf"
    else:
        _copy_if_present(model.folder / CHARTER_COPY, folder)
        if model.is_private:
            mark_weights(folder)
    if model.position is not None:  # A build's records can be checked only together with its signed statement.
        _copy_if_present(model.folder / EVIDENCE_NAME, folder)
    if model.is_private:
        folder.chmod(_OWNER_ONLY)
    request.move_into_place(folder)
    return dtype, warnings


def _write_whole(model: LocalModel, request: Export, folder: Path) -> str:
    source = model.folder
    _check_config(source, request)
    paths = [source / name for name in weight_names(source)]
    dtype = _stored_dtype(paths, request)
    size_bytes = sum(path.stat().st_size for path in paths)
    # Marking a private model rewrites one file at a time.
    is_rewritten = model.is_private and request.form != "gguf"
    request.require_space(size_bytes + (max(path.stat().st_size for path in paths) if is_rewritten else 0))

    for path in paths:
        # For GGUF the folder is only read once more, but on Windows only an administrator may create links.
        if request.form == "gguf" and sys.platform != "win32":
            (folder / path.name).symlink_to(path.resolve())
        else:
            shutil.copyfile(path, folder / path.name)
    _copy_if_present(source / INDEX_NAME, folder)
    shutil.copyfile(source / CONFIG_NAME, folder / CONFIG_NAME)
    make_config_portable(folder, dtype)
    put_files(source, folder)
    put_stop_tokens(folder, (folder / CONFIG_NAME).read_text(encoding="utf-8"))
    return dtype


def _check_config(source: Path, request: Export) -> None:
    """Check that the model in a folder can be written in the requested format. Raises ModelError."""
    try:
        load_config(source)
    except Exception as error:  # noqa: BLE001 - transformers has no base class for its refusals
        raise ModelError(f"transformers cannot load {source} with its own code: {first_line(error)}") from None
    if request.form == "gguf":
        read_config((source / CONFIG_NAME).read_bytes())
        _require_tokenizer(source)


def _require_tokenizer(source: Path) -> None:
    # Without this check, the GGUF would get a tokenizer of bytes.
    if not (source / TOKENIZER_NAME).is_file():
        raise ModelError(f"{source} has no {TOKENIZER_NAME}, which a GGUF needs: save the model's tokenizer there")


def _write_merged(model: LocalModel, request: Export, folder: Path, report: Callable[[str], None]) -> str:
    if model.run is None or not model.run.charter.model.is_adapter:
        raise ModelError(
            f"{model.folder} is an adapter without the charter of a run, so its frozen weights are not known: "
            "export the run or the build that it came from, or merge it with peft"
        )
    request.check(model.run)
    if request.form == "gguf":
        _require_tokenizer(model.folder)
    spec = model.run.charter.model
    base_N = read_run_adapter(model.folder, spec)
    report("checking the frozen weights")
    frozen = find_frozen_weights(model.folder, spec, model.state)
    dtype = request.dtype_of(model.run)
    save_merged(spec, base_N, frozen, model.folder, folder, dtype, report)
    return dtype


def _write_adapter(model: LocalModel, request: Export, folder: Path) -> str:
    if model.manifest is not None:
        adapters = _stage_adapters(model.root, model.manifest)
    elif model.is_adapter:
        adapters = [model.folder]
    else:
        raise ModelError(f"{model.folder} holds a whole model, and no adapter: leave --format out")
    paths = [adapter / ADAPTER_NAME for adapter in adapters]
    dtype = _stored_dtype(paths, request)
    request.require_space(2 * sum(path.stat().st_size for path in paths))
    if not all(read_json_object(adapter / ADAPTER_CONFIG_NAME) for adapter in adapters):
        raise ModelError(f"an {ADAPTER_CONFIG_NAME} in {model.root} is missing or empty: restore it from a copy")
    join_adapters(adapters, folder)
    put_files(model.folder, folder)
    return dtype


def _stage_adapters(build: Path, manifest: BuildManifest) -> list[Path]:
    """Return the folders of a build's stages, which must all be intact adapters. Raises ModelError."""
    for stage in manifest.accepted_stages:
        if stage.method != "lora":
            raise ModelError(
                f"stage {stage.number}-{stage.name} trained all weights, so {build} has no adapter: leave --format out"
            )
        require_digest(build / stage.folder, stage.result)
    return [build / stage.folder for stage in manifest.accepted_stages]


def _stored_dtype(paths: list[Path], request: Export) -> str:
    """Return the dtype of most weights in these files, which must be the requested one. Raises a TapestryError."""
    elements: Counter[str] = Counter()
    for path in paths:
        try:
            with safe_open(path, "pt", backend="pread") as file:
                for key in file.offset_keys():
                    tensor = file.get_slice(key)
                    elements[tensor.get_dtype()] += math.prod(tensor.get_shape())
        except SafetensorError as error:
            raise ModelError(f"{path} is damaged ({error}): get the model again") from None
    if not elements:
        raise ModelError(f"{paths[0]} holds no weights: get the model again")

    ((stored, _),) = elements.most_common(1)
    if stored not in _DTYPE_NAMES:
        raise ModelError(f"{paths[0].parent} has weights in {stored}: give a model in 16-bit or 32-bit floats")
    dtype = _DTYPE_NAMES[stored]
    if request.dtype not in ("original", dtype):
        raise UsageError(
            f"these weights are stored in {dtype}, and {request.dtype} cannot restore what was rounded away: leave "
            "--dtype out, or export from a state folder"
        )
    return dtype


def _copy_if_present(path: Path, folder: Path) -> None:
    if path.is_file():
        shutil.copyfile(path, folder / path.name)
