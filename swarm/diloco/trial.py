"""Prepares a researcher's models and settings for `DiLoCo.for_models`."""

from collections.abc import Sequence

import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from swarm.chain.run import Run
from swarm.charter import manifest
from swarm.errors import ModelError, UsageError
from swarm.vector.codec import BLOCK_ELEMENTS, BUILT_IN_CODECS
from swarm.vector.codec_names import CodecName
from swarm.vector.plugins import CodecPlugin


def flatten_models(models: Sequence[torch.nn.Module]) -> list[torch.Tensor]:
    """Make each model's parameters views of one vector with the first model's values, and return those vectors."""
    if not models or len(set(models)) < len(models):
        raise UsageError("give a separate model for each peer, for example with copy.deepcopy")
    shapes = [parameter.shape for parameter in models[0].parameters()]
    for model in models:
        if [parameter.shape for parameter in model.parameters()] != shapes:
            raise ModelError("the models have parameters of different shapes: build them all in the same way")
        if any(parameter.dtype != torch.float32 for parameter in model.parameters()):
            raise ModelError("the models must be float32: call model.float()")

    initial_N = parameters_to_vector(models[0].parameters()).detach()
    vectors: list[torch.Tensor] = []
    for model in models:
        weights_N = initial_N.to(next(model.parameters()).device, copy=True)
        vector_to_parameters(weights_N, model.parameters())
        vectors.append(weights_N)
    return vectors


def trial_run(parameters: int, inner_steps: int, codec: CodecName | CodecPlugin) -> Run:
    """Return a run with plain means and no members. For a plug-in, it states only the codec of its results."""
    if inner_steps < 1:
        raise UsageError(f"inner_steps must be 1 or more, not {inner_steps}")
    if not isinstance(codec, str):
        reduce = manifest.Reduce(result_codec=codec.result_codec)
    elif codec in BUILT_IN_CODECS:
        result_codec = BUILT_IN_CODECS[codec].result_codec
        reduce = manifest.Reduce(codec=codec, block_elements=BLOCK_ELEMENTS.get(codec, 1), result_codec=result_codec)
    else:
        raise UsageError(f"no codec is called {codec}: choose {', '.join(BUILT_IN_CODECS)}, or pass an instance")

    charter = manifest.Charter(
        run=manifest.RunTable(name="trial", created=0, expires=1),
        model=manifest.Model(parameters=parameters, schema_digest="", state_digest=""),
        training=manifest.Training(inner_steps=inner_steps),
        reduce=reduce,
        regions=(),
        members=(),
        founders=manifest.Founders(keys=(), threshold=0),
        genesis=manifest.Genesis(peers=()),
    )
    return Run(charter)
