"""The gateway's process. A peer starts it in the trainer's sandbox, as `python -m peers.gateway CONFIG_JSON`."""

import os
import socket
from contextlib import closing, suppress
from pathlib import Path

import msgspec

from peers.training.config import TrainerConfig
from peers.training.trainer import main
from swarm.clock import process_began_s, process_s
from swarm.errors import disk_errors

_GROUP_UMASK = 0o007
"""A job may run as another user of the folder's group. Nobody else may read its updates."""


def serve(config: TrainerConfig) -> None:
    """Serve jobs until the node stops. The Shared Base, which may be huge, is exported only after the last round."""
    import torch  # only now, when stop signals are ignored

    from peers.gateway.contract import VERSION, write_json
    from peers.gateway.probe import Probe
    from peers.gateway.rounds import Gateway
    from peers.gateway.tensors import CheckpointTensors
    from peers.models.files import await_files, put_files
    from peers.models.hub import CONFIG_NAME
    from peers.models.model import build
    from peers.models.outline import weightless
    from peers.models.weights import adopted_buffers, save_model
    from swarm.charter import files, signing
    from swarm.diloco.layout import Layout
    from swarm.node.training import messages
    from swarm.node.training.link import TrainerEnd
    from swarm.node.training.shared_vectors import SharedVectors
    from swarm.vector.flatten import named_parameters, schema, schema_digest

    # Get the charter and the model's files from the node.
    torch.set_num_threads(config.options.threads_of_rank)
    end = TrainerEnd(socket.socket(fileno=config.control_fd))
    end.send(messages.Imported(process_s() - process_began_s()))
    charter = files.decode_toml(end.await_charter()).charter
    model = charter.model
    training = charter.training
    model_files = Path(config.adopted) if config.adopted else None
    if model.files_digest or (model.tokenizer_digest and charter.data.corpora and model_files is None):
        end.send(messages.Busy("the gateway waits for the model's files: they come from other peers"))
        model_files = await_files(end, Path(config.state), model)

    # Find out which tensors a job must hold. The members' own model cannot be computed here, so it has no probe.
    if model.named_tensors and model_files is not None:
        layout = Layout.read(model_files, model)
        tensors = CheckpointTensors.of_layout(layout)
        vector_schema = layout.schema
        probe = None
    else:
        with weightless():
            skeleton = build(model.config_json)
        skeleton.load_state_dict(adopted_buffers(model, model_files), strict=False)
        tensors = CheckpointTensors.of_model(skeleton)
        vector_schema = schema(named_parameters(skeleton).items())
        probe = Probe(skeleton, training.sequence_length)

    # Prepare the shared folder. Jobs wait for gateway.json, so it is written last.
    path = Path(config.cluster)
    usual_umask = os.umask(_GROUP_UMASK)
    with disk_errors(path):
        shared = SharedVectors(config.shared_fd, config.file_fd)
        gateway = Gateway(charter, end, shared, path, Path(config.scratch), tensors, probe)
        (path / "model").mkdir(exist_ok=True)
        if model_files is not None:
            put_files(model_files, path / "model")
        if model.config_json:
            (path / "model" / CONFIG_NAME).write_text(model.config_json, "utf-8")

        identity = {"version": VERSION, "run": signing.run_id(charter)}
        settings = {
            "sequence_length": training.sequence_length,
            "batch_size": training.batch_size,
            "recipe": msgspec.to_builtins(training.recipe) | {"weight_decay": training.inner_weight_decay},
        }
        write_json(path / "gateway.json", identity | settings)

    end.send(messages.TrainerHello(schema_digest(vector_schema)))
    with closing(gateway.folder) as folder:
        base_N, reason = gateway.run()
        if reason != messages.LAST_ROUND:
            return  # the job waits for the next gateway, so that an upgrade does not cost its place in the queue
        with suppress(OSError):
            if folder.job is not None:
                folder.job.order("stop", error=None)
            write_json(path / "gateway.json", identity | {"ended": True})

    os.umask(usual_umask)
    if model.config_json:
        with disk_errors(Path(config.export)):
            save_model(model, base_N, model_files, Path(config.export))


if __name__ == "__main__":
    main(serve)
