"""The charter's `model` table, which identifies the model's shape, initial weights, tokenizer and adapter.

Peers average the model's trainable values as one flat array, called *the vector*. An *adopted* model is a pretrained
one that the run starts from.

This module also validates that table's adapter, and has helpers for `transformers` configs that work without importing
that library.
"""

import re
from typing import Any, Literal

import msgspec

from swarm.charter.checks import check_count, check_digest, check_number, check_unique
from swarm.errors import CharterError

Dtype = Literal["float32", "bfloat16", "float16"]
Config = dict[str, Any]

_CONTEXT_LENGTH_KEYS = ("max_position_embeddings", "n_positions", "max_seq_len")
SHARES_BIAS = "share_router_bias"
"""A key of `config_json`. If it is true, the vector also holds the buffers by which routers balance their experts."""
IMAGE_TEXT_TYPES = ("mistral3",)
"""Causal LMs with a vision tower that `transformers` builds only through `AutoModelForImageTextToText`."""
MAX_RANK = 1024
MAX_ALPHA = 2**16
MAX_TARGETS = 64
MAX_FROZEN_PARAMETERS = 2 * 10**12
_TARGET = re.compile(r"\w{1,64}", re.ASCII)


class Adapter(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A LoRA adapter on frozen weights. Peers then train and exchange only the adapter."""

    rank: int = 0
    """The LoRA rank. With 0, the run has no adapter and trains all weights."""
    alpha: int = 0
    """The product of a layer's factors is scaled by alpha / rank."""
    targets: tuple[str, ...] = ()
    """The linear layers to adapt, by the last part of their names, such as `q_proj`."""
    frozen_digest: str = ""
    """The digest of the frozen model's config and weights, with which peers verify their download."""
    frozen_parameters: int = 0
    """The number of parameters in the frozen model."""
    frozen_bytes: int = 0
    """The total size of the frozen model's files."""


class Model(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    config_json: str = ""
    """The `transformers` config of a causal LM, as JSON. It is empty if members bring their own model code."""
    parameters: int
    """The number of values that peers average, which together form one flat float32 vector."""
    schema_digest: str
    """Hex SHA-256 over the sorted (name, shape) pairs of the parameters."""
    state_digest: str
    """Hex digest of the initial state: the initial weights (new or adopted) and a zeroed outer optimizer state."""
    checkpoint_digest: str = ""
    """Hex BLAKE3 over the files of the adopted checkpoint. It is empty for a model that is trained from scratch."""
    tokenizer_digest: str = ""
    """Hex BLAKE3 of the tokenizer, from the adopted model or the corpus. If it is empty, tokens are bytes."""
    files_digest: str = ""
    """The digest of an adopted model's tokenizer, chat template, generation settings, buffers and licence."""
    origin: str = ""
    """The adopted model: `owner/name@commit` on the Hugging Face Hub, or the name of a folder."""
    licence: str = ""
    """The licence in the adopted model's card."""
    dtype: Dtype = "float32"
    """The precision of the adopted weights, and therefore of exports. The Shared Base is always float32."""
    adapter: Adapter = Adapter()
    named_tensors: bool = False
    """Whether the run's files list the names and shapes of the tensors in the members' own model. Peers can then
    average buffers too, and exports keep the tensors' names."""
    statistics: int = 0
    """Elements at the front of the vector that are running statistics, such as BatchNorm's. Peers measure them anew in
    every round, so they get no error feedback, and guards do not compare their directions."""

    @property
    def is_adapter(self) -> bool:
        """Whether the adopted weights stay frozen, and the Shared Base is an adapter."""
        return self.adapter.rank > 0

    @property
    def shares_bias(self) -> bool:
        """Whether the vector also holds the buffers with which routers balance their experts."""
        return re.search(rf'"{SHARES_BIAS}"\s*:\s*true', self.config_json) is not None

    @property
    def all_parameters(self) -> int:
        """The number of parameters in a forward pass, including frozen ones."""
        return self.parameters + self.adapter.frozen_parameters

    @property
    def is_from_folder(self) -> bool:
        """Whether the initial weights came from a local folder.

        Neither a seed nor the Hub can then reproduce them, so peers keep them for `tapestry eval`.
        """
        return bool(self.origin) and "/" not in self.origin


def text_config(config: Config) -> Config:
    """Return a config with the language model's fields at the top level. Models for text and images nest them."""
    nested = config.get("text_config")
    return config | nested if isinstance(nested, dict) else config


def context_of(config: Config) -> int | None:
    """Return the longest sequence that a model is made for, in tokens, or None if its config does not say."""
    fields = text_config(config)
    for key in _CONTEXT_LENGTH_KEYS:
        length = fields.get(key)
        if isinstance(length, int) and length > 0:
            return length
    return None


def with_tokens(config: Config, tokens: Config) -> Config:
    """Return a config with a tokenizer's fields, and without a pad token that is beyond its vocabulary.

    Args:
        tokens: The config fields that describe the tokenizer, such as `vocab_size`.
    """
    pad_id = text_config(config).get("pad_token_id")
    is_pad_valid = isinstance(pad_id, int) and pad_id < tokens["vocab_size"]
    tokens = tokens | {"pad_token_id": pad_id if is_pad_valid else None}

    nested = config.get("text_config")
    if isinstance(nested, dict):
        config = config | {"text_config": nested | tokens}
    return config | tokens


def check_vector(model: Model) -> None:
    """Raise `CharterError` if the fields for statistics, named tensors or an adapter are invalid.

    These are the fields that make the averaged vector something other than all of the model's parameters.
    """
    max_statistics = model.parameters if model.named_tensors else 0
    check_number("model.statistics", model.statistics, 0, max_statistics)
    if model.named_tensors and (model.config_json or not model.files_digest):
        raise CharterError("model.named_tensors needs model.files_digest, and no model.config_json")
    if model.adapter != Adapter():
        _check_adapter(model)


def _check_adapter(model: Model) -> None:
    adapter = model.adapter
    check_number("model.adapter.rank", adapter.rank, 1, MAX_RANK)
    check_number("model.adapter.alpha", adapter.alpha, 1, MAX_ALPHA)
    check_count("model.adapter.targets", len(adapter.targets), 1, MAX_TARGETS)
    if not all(map(_TARGET.fullmatch, adapter.targets)):
        raise CharterError("model.adapter.targets must be names of layers: at most 64 letters, digits and underscores")
    check_unique("model.adapter.targets: the name", adapter.targets)

    check_digest("model.adapter.frozen_digest", adapter.frozen_digest)
    check_number("model.adapter.frozen_parameters", adapter.frozen_parameters, 1, MAX_FROZEN_PARAMETERS)
    # No data type takes more than 8 bytes per parameter.
    check_number("model.adapter.frozen_bytes", adapter.frozen_bytes, 1, 8 * MAX_FROZEN_PARAMETERS)
    if not (model.config_json and model.checkpoint_digest):
        raise CharterError("model.adapter needs an adopted model: model.config_json and model.checkpoint_digest")
