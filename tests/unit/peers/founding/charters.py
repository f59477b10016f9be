"""Founds a run, and returns its charter."""

from msgspec.structs import replace

from peers.founding.options import RunOptions
from peers.founding.presets import with_home_link_settings
from swarm.charter.manifest import Charter, Genesis, Reduce
from swarm.charter.rules import check_charter
from tests.unit.charter import samples


def make_home_run_charter(parameters: float, options: RunOptions) -> Charter:
    draft = samples.charter()
    draft = replace(
        draft,
        run=replace(draft.run, expires=draft.run.created + 90 * 86_400),
        model=replace(draft.model, parameters=int(parameters), config_json="{}"),
        reduce=Reduce(),
        members=draft.members[:1],
        genesis=Genesis(peers=draft.genesis.peers[:1]),
    )
    charter = with_home_link_settings(draft, options)
    check_charter(charter)
    return charter
