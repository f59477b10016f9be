"""Writes a Shared Base as a model folder, and compares such a folder with a base bit for bit.

The weights are always safetensors, in one of three layouts:

- If the charter has a `transformers` config, `transformers` can load the folder.
- If the members bring their own model, there is one file, with the founder's named tensors or with a single vector.
- In an *adapter run*, which trains only a LoRA adapter for a frozen model, the folder is that adapter for peft, or a
  *merge*: the frozen weights with the adapter added.

N is the number of elements in the base, and n that of a piece of it.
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

BASE_NAME = "base.safetensors"
"""The file of a base that is one unnamed vector."""
NAMED_NAME = "model.safetensors"
"""The file of a base with named tensors."""
_PIECE_ELEMENTS = 2**20


def holds_base(folder: Path, run: Run, base_N: Readable, state: Path) -> bool:
    """Return whether a folder's weights are this base, in any of the layouts that the run's model can have.

    Raises:
        LineageError: a file is not safetensors.
        ModelError: the folder is a merge, and neither the state folder nor the hub's cache has the frozen weights.
    """
    model = run.charter.model
    if model.named_tensors:
        from peers.models.state_dict import tensors_of

        stored = map_tensors(folder)
        for dtype in set[Dtype]((model.dtype, "float32")):
            expected = dict(tensors_of(model, base_N, state, dtype))
            if expected.keys() == stored.keys() and all(expected[name].equal(stored[name]) for name in expected):
                return True
        return False
    if not model.is_adapter:
        return is_base(folder, base_N)
    if frozen_relation(folder, run) == "merge":
        from peers.models.lora.merge import is_merge_of

        return is_merge_of(folder, model, base_N, frozen_of(state, model))
    from peers.models.lora.adapter_folder import is_adapter_of

    return is_adapter_of(folder, model, base_N)


def frozen_relation(folder: Path, run: Run) -> FrozenRelation:
    """Return whether a model folder is an "adapter" or a "merge", or an empty string if the run trains all weights."""
    if not run.charter.model.is_adapter:
        return ""
    return "adapter" if (folder / ADAPTER_CONFIG_NAME).exists() else "merge"


def is_base(folder: Path, base_N: Readable) -> bool:
    """Return whether a folder's weights are exactly this base, cast to the dtype in which the folder stores them.

    Raises:
        LineageError: a file is not safetensors.
    """
    from swarm.vector.flatten import tensor_spans

    stored = {name: tensor for name, tensor in map_tensors(folder).items() if tensor.is_floating_point()}
    # The base may have been cast to any of the folder's dtypes that has at least 16 bits.
    dtypes = {tensor.dtype for tensor in stored.values() if tensor.element_size() > 1}
    has_same_size = sum(tensor.numel() for tensor in stored.values()) == base_N.size
    if has_same_size and all(_equals_slice(span.tensor, base_N, span.start, dtypes) for span in tensor_spans(stored)):
        return True
    # Many architectures have other names and shapes in files than in the model, and buffers beside their parameters.
    return (folder / "config.json").exists() and _is_base_when_loaded(folder, base_N, dtypes)


def _is_base_when_loaded(folder: Path, base_N: Readable, dtypes: "set[torch.dtype]") -> bool:
    """Compare the parameters with the base one at a time, in the form in which `transformers` loads them."""
    from peers.models.weights import load_one_by_one, outline_of, without_memory
    from swarm.vector.flatten import tensor_spans

    matches: dict[str, bool] = {}

    def compare(name: str, tensor: "torch.Tensor") -> "torch.Tensor":
        if name in starts:
            matches[name] = _equals_slice(tensor, base_N, starts[name], dtypes)
        # A tied tensor keeps its data, because transformers compares it with its twin if the files have both.
        return tensor if name in outline.tied else without_memory(tensor)

    try:
        outline = outline_of(folder)
        if sum(tensor.numel() for tensor in outline.parameters.values()) != base_N.size:
            return False
        starts = {span.name: span.start for span in tensor_spans(outline.parameters)}
        load_one_by_one(folder, outline, compare)
    except ModelError:
        return False
    return all(matches.get(name) for name in starts)


def has_buffers(folder: Path, run: Run, state: Path) -> bool:
    """Return whether a model folder has the buffers and untrained tensors of the model that the run adopted.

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
        stored = map_tensors(folder)
        for name, tensor in layout.untrained.items():
            if name not in stored or not stored[name].equal(tensor.to(stored[name].dtype)):
                return False

    expected = adopted_buffers(model, files)
    actual = buffers_in(folder) if expected else {}
    return all(name in actual and actual[name].equal(tensor) for name, tensor in expected.items())


def write_model(
    run: Run,
    base_N: Readable,
    state: Path,
    folder: Path,
    dtype: Dtype = "float32",
    report: Callable[[str], None] = lambda text: None,
) -> None:
    """Write a base as a new model folder, with the tokenizer and all other files of the run's model.

    An adapter is written alone, in float32.

    Args:
        base_N: the parameters as one float32 vector.
        state: the state folder that has those other files.
        report: receives progress messages.

    Raises:
        ModelError: the state folder lacks those files; nothing was written.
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

        save_model(model, base_N, files, folder, dtype, report)
        return
    if model.named_tensors:
        from peers.models.state_dict import tensors_of
        from peers.models.weights import save_tensors

        save_tensors(dict(tensors_of(model, base_N, state, dtype)), folder / NAMED_NAME)
        return
    replace_file(folder / BASE_NAME, safetensors_parts({"base": base_N}))
    if files is not None:
        put_files(files, folder)


def map_tensors(folder: Path) -> "dict[str, torch.Tensor]":
    """Return the tensors of all files in a folder, mapped into memory. Raises LineageError."""
    from peers.models.mapped import mapped_tensors

    tensors: dict[str, torch.Tensor] = {}
    for path in sorted(folder.glob("*.safetensors")):
        try:
            tensors.update(mapped_tensors(path))
        except ModelError as error:
            raise LineageError(f"{path} is not a safetensors file: {error.__context__}") from None
    return tensors


def _equals_slice(tensor: "torch.Tensor", base_N: Readable, start: int, dtypes: "set[torch.dtype]") -> bool:
    """Return whether a tensor has the bits of the base from `start` on, after a cast to one of the dtypes."""
    import torch

    for piece_n in tensor.flatten().split(_PIECE_ELEMENTS):
        bits_n = piece_n.float().view(torch.int32)
        expected_n = torch.tensor(base_N[start : start + len(piece_n)])
        # The same dtype must explain every piece of the tensor, so each piece narrows the candidates.
        dtypes = {dtype for dtype in dtypes if bits_n.equal(expected_n.to(dtype).float().view(torch.int32))}
        if not dtypes:
            return False
        start += len(piece_n)
    return True
