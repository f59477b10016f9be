"""Compares a model folder's weights with a base bit for bit, and writes a base as a model folder. Safetensors only.

If the charter names a `transformers` config, `transformers` can load the folder. In library use a base is one
safetensors file, with the founder's named tensors or with one vector. The base of an adapter run is a folder for peft,
or is merged into the frozen weights.
"""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from peers.models.files import ADAPTER_CONFIG_NAME, files_of, put_files
from peers.models.lora.frozen_sources import frozen_of
from peers.provenance.statement import FrozenRelation
from swarm.chain.run import Run
from swarm.charter.model import Dtype
from swarm.errors import LineageError, ModelError
from swarm.storage.disk import replace_file
from swarm.storage.tensors import safetensors_parts
from swarm.vector.grid import Readable

if TYPE_CHECKING:
    import torch

BASE_NAME, NAMED_NAME = "base.safetensors", "model.safetensors"
_PIECE_ELEMENTS = 2**20


def holds_base(folder: Path, run: Run, base_N: Readable, state: Path) -> bool:
    """Whether a folder's weights are this base of a run: as they are, or as an adapter's merge.

    Raises:
        LineageError: a file is not safetensors.
        ModelError: the folder is a merge, and neither the state folder nor the hub's cache has the frozen weights.
    """
    model = run.charter.model
    if model.named_tensors:
        from peers.models.state_dict import tensors_of

        stored = _stored(folder)
        wanted = (dict(tensors_of(model, base_N, state, dtype)) for dtype in set[Dtype]((model.dtype, "float32")))
        return any(
            each.keys() == stored.keys() and all(each[key].equal(stored[key]) for key in each) for each in wanted
        )
    if not model.is_adapter:
        return is_base(folder, base_N)
    if frozen_relation(folder, run) == "merge":
        from peers.models.lora.merge import is_merge_of

        return is_merge_of(folder, model, base_N, frozen_of(state, model))
    from peers.models.lora.adapter_folder import is_adapter_of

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
    from swarm.vector.flatten import tensor_spans

    stored = {name: tensor for name, tensor in _stored(folder).items() if tensor.is_floating_point()}
    dtypes = {tensor.dtype for tensor in stored.values() if tensor.element_size() > 1}
    if sum(tensor.numel() for tensor in stored.values()) == base_N.size and all(
        _is_at(place.tensor, base_N, place.start, dtypes) for place in tensor_spans(stored)
    ):
        return True
    if not (folder / "config.json").exists():
        return False
    # Many architectures have other names and shapes in files than in the model, and buffers beside their parameters.
    from peers.models.weights import load_each, outline_of, without_memory

    same: dict[str, bool] = {}

    def compare(name: str, tensor: "torch.Tensor") -> "torch.Tensor":
        same[name] = name not in starts or _is_at(tensor, base_N, starts[name], dtypes)
        # transformers compares tied tensors, if the files have both
        return tensor if name in outline.tied else without_memory(tensor)

    try:
        outline = outline_of(folder)
        if sum(tensor.numel() for tensor in outline.parameters.values()) != base_N.size:
            return False
        starts = {place.name: place.start for place in tensor_spans(outline.parameters)}
        load_each(folder, outline, compare)
    except ModelError:
        return False
    return all(same.get(name) for name in starts)


def has_buffers(folder: Path, run: Run, state: Path) -> bool:
    """Whether a model folder has the buffers and untrained tensors that the run adopted.

    Raises:
        ModelError: the state folder lacks them.
    """
    model = run.charter.model
    if not model.files_digest or model.is_adapter:  # frozen weights have their own buffers
        return True
    from peers.models.original_layout import read_layout
    from peers.models.weights import adopted_buffers, buffers_in

    files = files_of(state, model)
    layout = read_layout(files)
    if layout is not None:
        stored = _stored(folder)
        for name, tensor in layout.untrained.items():
            if name not in stored or not stored[name].equal(tensor.to(stored[name].dtype)):
                return False
    adopted = adopted_buffers(model, files)
    held = buffers_in(folder) if adopted else {}
    return all(name in held and held[name].equal(tensor) for name, tensor in adopted.items())


def write_model(
    run: Run,
    base_N: Readable,
    state: Path,
    folder: Path,
    dtype: Dtype = "float32",
    say: Callable[[str], None] = lambda text: None,
) -> None:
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
        from peers.models.lora.adapter_folder import save_adapter

        save_adapter(model, base_N, files, folder)
        return
    if model.config_json:
        from peers.models.weights import save_model

        save_model(model, base_N, files, folder, dtype, say)
        return
    if model.named_tensors:
        from peers.models.state_dict import tensors_of
        from peers.models.weights import save_tensors

        save_tensors(dict(tensors_of(model, base_N, state, dtype)), folder / NAMED_NAME)
        return
    replace_file(folder / BASE_NAME, safetensors_parts({"base": base_N}))
    if files is not None:
        put_files(files, folder)


def _stored(folder: Path) -> dict[str, "torch.Tensor"]:
    """The tensors of a folder's files, mapped. Raises LineageError."""
    from peers.models.mapped import mapped_tensors

    named: dict[str, torch.Tensor] = {}
    for path in sorted(folder.glob("*.safetensors")):
        try:
            named.update(mapped_tensors(path))
        except ModelError as error:
            raise LineageError(f"{path} is not a safetensors file: {error.__context__}") from None
    return named


def _is_at(tensor: "torch.Tensor", base_N: Readable, start: int, dtypes: set["torch.dtype"]) -> bool:
    """Whether a tensor has the bits of the base from `start` on, after a cast to one of the dtypes."""
    import torch

    for piece_n in tensor.flatten().split(_PIECE_ELEMENTS):
        bits_n, wanted_n = piece_n.float().view(torch.int32), torch.tensor(base_N[start : start + len(piece_n)])
        dtypes = {dtype for dtype in dtypes if bits_n.equal(wanted_n.to(dtype).float().view(torch.int32))}
        if not dtypes:
            return False
        start += len(piece_n)
    return True
