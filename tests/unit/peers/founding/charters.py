"""Makes the charter that `tapestry found` would write for PCs on home links, without any weights or files."""

from msgspec.structs import replace

from peers.founding.options import RunOptions
from peers.founding.presets import HOME_LINKS, Preset
from swarm.charter.manifest import Charter, Genesis, Reduce
from swarm.charter.rules import check_charter
from tests.unit.charter import samples

DAY_S = 86_400
RUN_DAYS = 90


def make_home_run_charter(
    parameters: float, options: RunOptions, preset: Preset = HOME_LINKS, config_json: str = "{}"
) -> Charter:
    """Return the checked charter of a 90-day run of one member and a new model, given what the founder typed."""
    draft = samples.charter()
    draft = replace(
        draft,
        run=replace(draft.run, expires=draft.run.created + RUN_DAYS * DAY_S),
        model=replace(draft.model, parameters=int(parameters), config_json=config_json),
        reduce=Reduce(),
        members=draft.members[:1],
        genesis=Genesis(peers=draft.genesis.peers[:1]),
    )
    charter = preset.complete(draft, options)
    check_charter(charter)
    return charter
