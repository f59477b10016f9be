"""Compares a model folder's weights with a base bit for bit, and writes a base as a model folder. Safetensors only.

If the charter names a `transformers` config, `transformers` can load the folder. In library use a base is one
safetensors file with one tensor. The base of an adapter run is a folder for peft, or is merged into the frozen weights.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from safetensors import SafetensorError

from peers.lineage.statement import FrozenRelation
from peers.models.files import ADAPTER_CONFIG_NAME, files_of, frozen_of, put_files
from swarm.charter.manifest import Dtype
from swarm.errors import LineageError, ModelError
from swarm.state.disk import replace_file
from swarm.state.run import Run
from swarm.state.tensors import safetensors_parts
from swarm.vector.grid import Readable

if TYPE_CHECKING:
    import torch

BASE_NAME = "base.safetensors"


def holds_base(folder: Path, run: Run, base_N: Readable, state: Path) -> bool:
    """Whether a folder's weights are this base of a run: as they are, or as an adapter's merge.

    Raises:
        LineageError: a file is not safetensors.
        ModelError: the folder is a merge, and neither the state folder nor the hub's cache has the frozen weights.
    """
    model = run.charter.model
    if not model.is_adapter:
        return is_base(folder, base_N)
    if frozen_relation(folder, run) == "merge":
        from peers.models.merge import is_merge_of

        return is_merge_of(folder, model, base_N, frozen_of(state, model))
    from peers.models.adapter_folder import is_adapter_of

    return is_adapter_of(folder, model, base_N)


def frozen_relation(folder: Path, run: Run) -> FrozenRelation:
    """The relation of a model folder to the run's frozen model; empty if the run has none."""
    if not run.charter.model.is_adapter:
        return ""
    return "adapter" if (folder / ADAPTER_CONFIG_NAME).exists() else "merge"


def is_base(folder: Path, base_N: Readable) -> bool:
    """Whether a folder's weights are exactly this base, cast to the dtype that the folder holds them in.

    Raises:
        LineageError: a file is not safetensors.
    """
    stored = _stored(folder)
    dtypes = {tensor.dtype for tensor in stored.values() if tensor.element_size() > 1}
    if _are_base(stored, base_N, dtypes):
        return True
    if not (folder / "config.json").exists():
        return False
    # Many architectures have other names and shapes in files than in the model, and buffers beside their parameters.
    from peers.models.weights import load_model
    from swarm.vector.flatten import named_parameters

    del stored
    try:
        return _are_base(named_parameters(load_model(folder)), base_N, dtypes)
    except ModelError:
        return False


def has_buffers(folder: Path, run: Run, state: Path) -> bool:
    """Whether a model folder has the buffers that the run adopted. Raises ModelError if the state folder lacks them."""
    model = run.charter.model
    if not model.files_digest or model.is_adapter:  # frozen weights have their own buffers
        return True
    from peers.models.weights import adopted_buffers, buffers_of, load_model

    adopted = adopted_buffers(model, files_of(state, model))
    held = buffers_of(load_model(folder)) if adopted else {}
    return all(name in held and held[name].equal(tensor) for name, tensor in adopted.items())


def write_model(run: Run, base_N: Readable, state: Path, folder: Path, dtype: Dtype = "float32") -> None:
    """Writes a base as a new model folder, with the tokenizer and all other files of the run's model.

    An adapter is written alone, in float32.

    Args:
        base_N: float32 [N].
        state: the state folder that holds those files.

    Raises:
        ModelError: the state folder does not hold them; nothing was written.
        StateError, OSError: the disk refuses.
    """
    model = run.charter.model
    files = files_of(state, model)
    folder.mkdir()
    if model.is_adapter:
        from peers.models.adapter_folder import save_adapter

        save_adapter(model, base_N, files, folder)
        return
    if model.config_json:
        from peers.models.weights import save_model

        save_model(model, base_N, files, folder, dtype)
        return
    replace_file(folder / BASE_NAME, safetensors_parts({"base": base_N}))
    if files is not None:
        put_files(files, folder)


def _stored(folder: Path) -> dict[str, "torch.Tensor"]:
    """The floating-point tensors of a folder's files. Raises LineageError."""
    from safetensors.torch import load_file

    named: dict[str, torch.Tensor] = {}
    for path in sorted(folder.glob("*.safetensors")):
        try:
            named.update(load_file(path))
        except (SafetensorError, OSError) as error:
            raise LineageError(f"{path} is not a safetensors file: {error}") from None
    return {name: tensor for name, tensor in named.items() if tensor.is_floating_point()}


def _are_base(named: Mapping[str, "torch.Tensor"], base_N: Readable, dtypes: set["torch.dtype"]) -> bool:
    """Whether each tensor has the bits of its part of the base, after a cast to one of the dtypes."""
    import torch

    from swarm.vector.flatten import places

    if sum(tensor.numel() for tensor in named.values()) != base_N.size:
        return False
    for place in places(named):
        bits = place.tensor.float().flatten().view(torch.int32)
        wanted = torch.tensor(base_N[place.start : place.stop])
        if not any(bits.equal(wanted.to(dtype).float().view(torch.int32)) for dtype in dtypes):
            return False
    return True
