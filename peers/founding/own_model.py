"""The settings of a run whose members bring their own model and training loop."""

from typing import Any

from peers.founding.options import RunOptions
from peers.founding.presets import Preset, with_settings
from swarm.charter.manifest import Charter

PRESET = Preset(with_settings, tries_new_models=False, notes_corpora=False)


def report(charter: Charter, options: RunOptions) -> tuple[dict[str, Any], list[str]]:
    return {}, []
