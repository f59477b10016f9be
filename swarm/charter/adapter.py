"""Checks the adapter of a charter, and holds its limits. Pure."""

import re

from swarm.charter.checks import HEX_DIGEST, check_count, check_number, check_once
from swarm.charter.model import Adapter, Model
from swarm.errors import CharterError

MAX_RANK = 1024
MAX_ALPHA = 2**16
MAX_TARGETS = 64
MAX_FROZEN_PARAMETERS = 2 * 10**12
_TARGET = re.compile(r"\w{1,64}", re.ASCII)


def check_adapter(model: Model) -> None:
    """Raises CharterError, which names the key."""
    adapter = model.adapter
    if adapter == Adapter():
        return
    check_number("model.adapter.rank", adapter.rank, 1, MAX_RANK)
    check_number("model.adapter.alpha", adapter.alpha, 1, MAX_ALPHA)
    check_count("model.adapter.targets", len(adapter.targets), 1, MAX_TARGETS)
    if not all(map(_TARGET.fullmatch, adapter.targets)):
        raise CharterError("model.adapter.targets must be names of layers: at most 64 letters, digits and underscores")
    check_once("model.adapter.targets: the name", adapter.targets)
    if HEX_DIGEST.fullmatch(adapter.frozen_digest) is None:
        raise CharterError("model.adapter.frozen_digest must be 64 lowercase hexadecimal digits")
    check_number("model.adapter.frozen_parameters", adapter.frozen_parameters, 1, MAX_FROZEN_PARAMETERS)
    check_number("model.adapter.frozen_bytes", adapter.frozen_bytes, 1, 8 * MAX_FROZEN_PARAMETERS)
    if not (model.config_json and model.checkpoint_digest):
        raise CharterError("model.adapter needs an adopted model: model.config_json and model.checkpoint_digest")
