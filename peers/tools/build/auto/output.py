"""Writes an automatic build's vector as the folders of an ordinary stage, without holding the model in memory."""

import json
from pathlib import Path

from peers.data.tokenizer import read_json_object
from peers.models.files import ADAPTER_CONFIG_NAME
from peers.models.hub import CONFIG_NAME
from peers.models.lora.adapter_folder import save_adapter
from peers.models.lora.joining import join_adapters
from peers.models.lora.merge import save_merged
from peers.models.weights import save_model
from peers.provenance.mark import DOMAIN_KEY, SOVEREIGN, mark_weights
from peers.tools.build.auto.vectors import open_vector
from peers.tools.build.jobs import ADAPTER_FOLDER, WEIGHTS_FOLDER, AutoBuild
from peers.tools.lineage.base import put_byte_tokenizer
from swarm.chain.run import Run
from swarm.platform.files import remove_tree


def write_stage(job: AutoBuild, weights: Path) -> None:
    """Write the whole model, and in an adapter run also the stage's adapter. Raises OSError or ModelError."""
    model = job.charter.model
    folder = _new_folder(Path(job.out, WEIGHTS_FOLDER))
    if model.is_adapter:
        save_merged(model, open_vector(weights), Path(job.frozen), job.files_folder, folder, model.dtype)
        _write_change_of_adapter(job, weights)
    else:
        save_model(model, open_vector(weights), job.files_folder, folder)
    put_byte_tokenizer(Run(job.charter), folder)
    _update_json(folder / CONFIG_NAME, {DOMAIN_KEY: SOVEREIGN})
    mark_weights(folder)


def _write_change_of_adapter(job: AutoBuild, weights: Path) -> None:
    """Write the trained adapter minus the run's, since a stage applies to a base into which the run's is merged."""
    model = job.charter.model
    trained = Path(job.out, "trained-adapter")
    negated = Path(job.out, "negated-adapter")
    save_adapter(model, open_vector(weights), None, trained)
    save_adapter(model, open_vector(Path(job.base)), None, negated)
    _update_json(negated / ADAPTER_CONFIG_NAME, {"lora_alpha": -model.adapter.alpha})

    folder = _new_folder(Path(job.out, ADAPTER_FOLDER))
    join_adapters([trained, negated], folder)
    _update_json(folder / ADAPTER_CONFIG_NAME, {"base_model_name_or_path": "", "revision": None})
    mark_weights(folder)
    remove_tree(trained)
    remove_tree(negated)


def _new_folder(folder: Path) -> Path:
    remove_tree(folder, ignore_errors=True)
    folder.mkdir()
    return folder


def _update_json(path: Path, changes: dict[str, object]) -> None:
    path.write_text(json.dumps(read_json_object(path) | changes, indent=2, sort_keys=True) + "\n", encoding="utf-8")
