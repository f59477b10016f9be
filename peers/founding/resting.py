"""Decides whether a new run rests once it has trained on its planned tokens (`swarm.node.resting`)."""

from msgspec.structs import replace

from peers.founding.options import RunOptions
from peers.founding.presets import Preset
from peers.founding.throughput import is_for_clusters
from swarm.charter.manifest import Charter
from swarm.charter.needs import with_needs


def preset_with_rest(preset: Preset) -> Preset:
    """Return a preset like the given one, whose runs rest if they have planned tokens and are not for clusters.

    A cluster's job never rests, because its scheduler waits for its end. Resting peers could only deprive it of the
    other updates that a secure sum needs.
    """

    def complete(draft: Charter, options: RunOptions) -> Charter:
        charter = preset.complete(draft, options)
        if options.keeps_training or not charter.lr_decay.tokens or is_for_clusters(charter.model, options):
            return charter
        return with_needs(replace(charter, run=replace(charter.run, rests_after_plan=True)))

    return preset._replace(complete=complete)
