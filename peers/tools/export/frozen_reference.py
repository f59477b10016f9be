"""Tells peft where an exported adapter finds its frozen model, if the run adopted that from a local folder.

peft needs an id on the hub or a path, and a relative path works in one working directory only. An adapter is passed on,
so it must name neither the founder's folder nor a state folder. It names the folder in the user's cache that is called
after the weights' digest. Links there lead to the weights, and commands that download them put them there.
"""

import json
import sys
from pathlib import Path

from peers.data.tokenizer import read_json_object
from peers.models import resolver
from peers.models.card import hub_repository
from peers.models.files import ADAPTER_CONFIG_NAME
from peers.models.lora.adapter_folder import BASE_MODEL_KEY, frozen_named_in
from peers.models.lora.frozen_sources import cache_folder
from peers.tools.export.local_states import local_states
from swarm.chain.run import Run
from swarm.corpora import frozen
from swarm.corpora.contents import ignore_count
from swarm.corpora.folder import CorpusFolder
from swarm.errors import StateError
from swarm.text.escaping import printable


def name_frozen_model(adapter: Path, run: Run, state: Path) -> list[str]:
    """Write the frozen model's folder into an adapter's config, unless the hub has that model. Return warnings.

    Raises:
        ModelError: the state folder lacks the list of the frozen weights.
        OSError: the config cannot be written.
    """
    model = run.charter.model
    location = cache_folder(model)
    if hub_repository(model.origin) or location is None:
        return []

    path = adapter / ADAPTER_CONFIG_NAME
    config = read_json_object(path) | {BASE_MODEL_KEY: str(location)}
    path.write_text(json.dumps(config, indent=2, sort_keys=True) + "\n", encoding="utf-8")

    listed = frozen.folder_in(state, model.adapter)
    cached = CorpusFolder(location, listed.encoded, listed.contents)
    states = [state, *local_states(run.id)]
    try:
        _link_missing_files(cached, [folder / frozen.FOLDER_NAME for folder in states])
    except (OSError, StateError) as error:
        return [f"peft will not find the frozen model in {location} ({error}): load the adapter as its README.md shows"]
    if cached.lacking():
        return [
            "the adapter needs its frozen model, which is not on this machine yet: `tapestry sample INVITE` downloads "
            f"it into {location}, where peft looks for it"
        ]
    return []


def path_notice(adapter: Path) -> list[str]:
    """Return a line that tells the owner which path an adapter's readers will see, or no line if it names none."""
    named = frozen_named_in(adapter)
    if not Path(named).is_absolute():
        return []
    return [printable(f"Its {ADAPTER_CONFIG_NAME} names the frozen model by the path {named}.")]


def _link_missing_files(cached: CorpusFolder, sources: list[Path]) -> None:
    for source in filter(Path.is_dir, sources):
        cached.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        if sys.platform == "win32":  # only an administrator may create symbolic links there
            resolver.from_folder(source, ignore_count, cached)
        else:
            resolver.link_to(source, cached.lacking(), ignore_count, cached)
