"""The charter's fields that name the model: its shape, its first weights, its tokenizer and its adapters."""

from typing import Literal

import msgspec

Dtype = Literal["float32", "bfloat16", "float16"]


class Adapter(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A LoRA adapter on frozen weights. The flat vector is then the adapter alone."""

    rank: int = 0
    """0: the run has no adapter, and trains all weights."""
    alpha: int = 0
    """The product of a layer's factors is scaled by alpha / rank."""
    targets: tuple[str, ...] = ()
    """The linear layers that get factors, by the last part of their names."""
    frozen_digest: str = ""
    """Names the frozen model's config and weights, which peers pass on (`swarm.corpora.frozen`)."""
    frozen_parameters: int = 0
    frozen_bytes: int = 0
    """Of those files."""


class Model(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    config_json: str = ""
    """A `transformers` causal LM config as JSON; empty when members bring the model themselves (library use).
    """
    parameters: int
    """Elements of the flat float32 vector."""
    schema_digest: str
    """Hex SHA-256 over the sorted (name, shape) pairs of the parameters."""
    state_digest: str
    """Hex digest of state 0: the untrained base and the zeroed outer-optimiser state."""
    checkpoint_digest: str = ""
    """Hex BLAKE3 over the files of the checkpoint folder that state 0 was taken from; empty if it was made anew."""
    tokenizer_digest: str = ""
    """The same for the folder's tokenizer, which the built-in trainer then uses. Empty: its tokens are bytes."""
    files_digest: str = ""
    """Names an adopted model's tokenizer, chat template, generation settings, buffers and licence, which peers pass on
    (`swarm.corpora.model_files`)."""
    origin: str = ""
    """The adopted model: `owner/name@commit` on the Hugging Face Hub, or the name of a folder."""
    licence: str = ""
    """The licence in the adopted model's card."""
    dtype: Dtype = "float32"
    """Of the adopted weights, and so of exports. The Shared Base is always float32."""
    adapter: Adapter = Adapter()

    @property
    def is_adapter(self) -> bool:
        """Whether the adopted weights stay frozen, and the Shared Base is an adapter."""
        return self.adapter.rank > 0

    @property
    def all_parameters(self) -> int:
        """The parameters that a forward pass computes with, frozen ones included."""
        return self.parameters + self.adapter.frozen_parameters

    @property
    def is_from_folder(self) -> bool:
        """Whether no seed and no hub gives state 0 again. Peers then keep it, for `tapestry eval`."""
        return bool(self.origin) and "/" not in self.origin
