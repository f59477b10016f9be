"""Keeps what a lone founder's run costs its PCs in proportion to what the model gains."""

import math

from msgspec.structs import replace

from peers.founding import throughput
from peers.founding.options import RunOptions
from peers.founding.presets import Preset
from peers.machine.quote import Quote, quote_typical_pc
from swarm.charter.manifest import Charter
from swarm.charter.needs import with_needs


def preset_for_volunteers(preset: Preset) -> Preset:
    """Return a preset like the given one, whose run rests after its planned tokens unless it is for clusters."""

    def complete(draft: Charter, options: RunOptions) -> Charter:
        charter = preset.complete(draft, options)
        if throughput.is_for_clusters(charter.model, options):
            return charter
        charter = replace(charter, run=replace(charter.run, rests_after_plan=not options.keeps_training))
        return with_needs(charter)

    return preset._replace(complete=complete)


def quote_volunteer(charter: Charter, options: RunOptions) -> Quote:
    """Return the costs of a typical PC in the swarm that the founder expects."""
    trainers = math.ceil(throughput.peers_at_once(options))
    return quote_typical_pc(charter, trainers, throughput.tokens_per_s(charter, options))
