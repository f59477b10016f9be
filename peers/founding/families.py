"""Chooses the people and the preset of the runs that `tapestry found` writes. Simulations found theirs in the same way.

A run has either a lone founder, whose server begins it, or invited members (`members.py`).
"""

from dataclasses import replace

from peers.founding import own_model
from peers.founding.gradients import preset_for_gradients
from peers.founding.members import preset_for_members
from peers.founding.options import RunOptions
from peers.founding.presets import HOME_LINKS, Preset
from peers.founding.resting import preset_with_rest
from peers.founding.volunteer_costs import preset_for_volunteers
from swarm.charter.countries import all_codes
from swarm.charter.manifest import Genesis, Member, Region
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.identity.peer_id import PeerId

_FOUNDER_MEMBER_NAME = "founder"


def with_lone_founder(options: RunOptions, *, founder: PeerId, opening_key: PeerId, server: PeerId) -> RunOptions:
    """Return the options for a run whose only member is the founder, and whose first voter is the founder's server."""
    all_jurisdictions = (*all_codes(), UNNAMED_JURISDICTION)  # The server's country is not known yet.
    return replace(
        options,
        regions=(Region(name="world", jurisdictions=all_jurisdictions),),
        members=(Member(name=_FOUNDER_MEMBER_NAME, key=founder),),
        founders=(founder,),
        opening_key=opening_key,
        threshold=1,
        genesis=Genesis(peers=(server,), members=(_FOUNDER_MEMBER_NAME,)),
    )


def choose_preset(options: RunOptions, *, is_own_model: bool = False) -> Preset:
    """Return the preset for these options. An *own model* is one that only the members' own scripts can train."""
    if options.mode == "gradient":
        return preset_for_gradients(choose_preset(replace(options, mode="diloco"), is_own_model=is_own_model))
    if is_own_model:
        return preset_for_members(own_model.PRESET) if options.invites_members else own_model.PRESET
    if options.invites_members:
        return preset_with_rest(preset_for_members(HOME_LINKS))
    return preset_for_volunteers(HOME_LINKS)
