"""The gateway's process. A peer starts it in the trainer's sandbox, as `python -m peers.gateway CONFIG_JSON`."""

import os
import socket
from contextlib import closing, suppress
from pathlib import Path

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
    from peers.gateway.preparation import describe_model, job_settings, put_model_files
    from peers.gateway.rounds import Gateway
    from peers.models.files import await_files
    from peers.models.weights import save_model
    from swarm.charter import files, signing
    from swarm.node.training import messages
    from swarm.node.training.link import TrainerEnd
    from swarm.node.training.shared_vectors import SharedVectors
    from swarm.vector.flatten import schema_digest

    # Get the charter and the model's files from the node.
    torch.set_num_threads(config.options.threads_of_rank)
    end = TrainerEnd(socket.socket(fileno=config.control_fd))
    end.send(messages.Imported(process_s() - process_began_s()))
    charter = files.decode_toml(end.await_charter()).charter
    model = charter.model
    model_files = Path(config.adopted) if config.adopted else None
    lacks_tokenizer = model.tokenizer_digest and charter.data.corpora and model_files is None
    if model.files_digest or lacks_tokenizer:
        end.send(messages.Busy("the gateway waits for the model's files: they come from other peers"))
        model_files = await_files(end, Path(config.state), model)

    tensors, vector_schema, probe = describe_model(charter, model_files)

    # Prepare the shared folder. Jobs wait for gateway.json, so it is written last.
    path = Path(config.cluster)
    previous_umask = os.umask(_GROUP_UMASK)
    with disk_errors(path):
        shared = SharedVectors(config.shared_fd, config.file_fd)
        gateway = Gateway(charter, end, shared, path, Path(config.scratch), tensors, probe)
        put_model_files(path / "model", model, model_files)
        run_fields = {"version": VERSION, "run": signing.run_id(charter)}
        write_json(path / "gateway.json", run_fields | job_settings(charter))

    # Serve jobs. After the run's last round, stop the job and keep new ones from starting.
    end.send(messages.TrainerHello(schema_digest(vector_schema)))
    with closing(gateway.folder) as folder:
        base_N, reason = gateway.run()
        if reason != messages.LAST_ROUND:
            return  # the job waits for the next gateway, so that an upgrade does not cost its place in the queue
        with suppress(OSError):
            if folder.job is not None:
                folder.job.order("stop", error=None)
            write_json(path / "gateway.json", run_fields | {"ended": True})

    os.umask(previous_umask)
    if model.config_json:
        with disk_errors(Path(config.export)):
            save_model(model, base_N, model_files, Path(config.export))


if __name__ == "__main__":
    main(serve)
