"""Derives from a run's charter what a gateway and its cluster's job must know about the model and the training.

The gateway's process calls these functions once, before it serves any job. `contract.py` specifies the files in which
the job receives the results.
"""

from pathlib import Path
from typing import NamedTuple

import msgspec

from peers.gateway.probe import Probe
from peers.gateway.tensors import CheckpointTensors
from peers.models.files import put_files
from peers.models.hub import CONFIG_NAME
from peers.models.model import build
from peers.models.outline import weightless
from peers.models.weights import adopted_buffers
from swarm.charter.manifest import Charter
from swarm.charter.model import Model
from swarm.diloco.layout import Layout
from swarm.vector.flatten import Schema, named_parameters, schema


class ModelDescription(NamedTuple):
    """What the gateway knows about the run's model, whose weights it never holds in memory."""

    tensors: CheckpointTensors
    """The tensors that a job must hold."""
    vector_schema: Schema
    """The names and shapes in the run's flat vector, whose digest the node checks."""
    probe: Probe | None
    """The check that a job computes this model. None if the members bring their own model, which we cannot compute."""


def describe_model(charter: Charter, model_files: Path | None) -> ModelDescription:
    """Describe the run's model. `model_files` is the folder with its tokenizer and buffers, if it has any."""
    model = charter.model
    if model.named_tensors and model_files is not None:
        layout = Layout.read(model_files, model)
        return ModelDescription(CheckpointTensors.of_layout(layout), layout.schema, probe=None)

    with weightless():
        skeleton = build(model.config_json)
    skeleton.load_state_dict(adopted_buffers(model, model_files), strict=False)
    tensors = CheckpointTensors.of_model(skeleton)
    vector_schema = schema(named_parameters(skeleton).items())
    # The probe takes the skeleton over, so it comes last.
    return ModelDescription(tensors, vector_schema, Probe(skeleton, charter.training.sequence_length))


def put_model_files(folder: Path, model: Model, model_files: Path | None) -> None:
    """Fill the folder from which a job takes the model's config and tokenizer. Raises OSError."""
    folder.mkdir(exist_ok=True)
    if model_files is not None:
        put_files(model_files, folder)
    if model.config_json:
        (folder / CONFIG_NAME).write_text(model.config_json, "utf-8")


def job_settings(charter: Charter) -> dict[str, object]:
    """Return the training settings that a job reads from gateway.json."""
    training = charter.training
    return {
        "sequence_length": training.sequence_length,
        "batch_size": training.batch_size,
        "recipe": msgspec.to_builtins(training.recipe) | {"weight_decay": training.inner_weight_decay},
    }
