"""Plans the charter of a simulated consortium with the code of `tapestry found`, and gives it the simulation's keys.

A *pass* is one round for each fragment of the model.
"""

import dataclasses
import json
import math

from msgspec.structs import replace

from benchmarks.home.charters import CREATED_S, identity, without_older_peers
from benchmarks.home.consortium.setup import MOE_PARAMETERS, ConsortiumSetup
from peers.founding.charter import draft_charter
from peers.founding.hyperparameters import round_to_two_digits
from peers.founding.members import preset_for_members, with_members
from peers.founding.options import RunOptions
from peers.founding.presets import HOME_LINKS
from peers.founding.throughput import peer_step_seconds
from swarm.charter.countries import all_codes
from swarm.charter.manifest import Charter, NoFloor, SecureSum
from swarm.charter.rules import check_charter
from swarm.governance.draft import membership_tables
from swarm.identity.key import Identity

_MOE_CONFIG = {
    "hidden_size": 4096,
    "moe_intermediate_size": 1536,
    "num_hidden_layers": 94,
    "num_experts": 128,
    "num_experts_per_tok": 8,
}
"""The shape of Qwen3-235B-A22B, as far as plans depend on it."""
_FIRST_MEMBER_KEY = 1000
"""Members' own keys are numbered from here, and their peers' keys from 0."""


def member_key(number: int, seed: int) -> Identity:
    """Return the key with which a member signs its peer's passport."""
    return identity(_FIRST_MEMBER_KEY + number, seed)


def country(number: int) -> str:
    """Return a member's country, which no other member has."""
    return sorted(all_codes())[number]


def planned_charter(setup: ConsortiumSetup) -> Charter:
    """Return the charter under the setup's rules. Raises TapestryError if `found` refuses the setup."""
    options = _founders_options(setup)
    draft = draft_charter(options)
    run = replace(draft.run, created=CREATED_S, expires=CREATED_S + draft.run.expires - draft.run.created)
    draft = replace(draft, run=run, model=replace(draft.model, parameters=setup.parameters))

    charter = without_older_peers(preset_for_members(HOME_LINKS).complete(draft, options))
    if setup.rules == "0.10":
        charter = with_secure_sums_of_release_0_10(charter, setup)
    check_charter(charter)
    return charter


def step_seconds(charter: Charter, setup: ConsortiumSetup) -> float:
    """Return the time of one step of a job that has the stated speed."""
    return peer_step_seconds(charter, RunOptions(tflops=setup.tflops))


def _founders_options(setup: ConsortiumSetup) -> RunOptions:
    """Return the options of `tapestry found --secure --member ...`, with the keys of members who have joined."""
    options = RunOptions(
        name="consortium",
        config_json=json.dumps(_MOE_CONFIG if setup.parameters == MOE_PARAMETERS else {}),
        aggregation="secure_sum",
        peers=setup.members,
        tflops=setup.tflops,
        link_mbit=setup.link_mbit,
    )
    names = [f"member-{number}" for number in range(setup.members)]
    options = with_members(options, {name: country(number) for number, name in enumerate(names)}, [])

    keys = {
        name: (member_key(number, setup.seed).peer_id, identity(number, setup.seed).peer_id)
        for number, name in enumerate(names)
    }
    members, founders, genesis = membership_tables(keys)
    return dataclasses.replace(options, members=members, founders=founders.keys, genesis=genesis)


def with_secure_sums_of_release_0_10(charter: Charter, setup: ConsortiumSetup) -> Charter:
    """Return the charter with the secure sums of release 0.10, and the steps and deadlines that it planned for them.

    All members mask together in 16 bits, and jobs wait for every round. Everything else stays as `found` writes it now,
    including verified means and the tolerated fault, which that release lacked. The numbers are those of its planner,
    and are repeated here so that this baseline does not follow later plans.
    """
    link_bps = setup.link_mbit * 1e6
    link_s = 32 * setup.parameters / link_bps
    node_ns_per_parameter = (12 + 24 * (1 - 1 / setup.members)) * 1.35 / 4
    node_s = 1e-9 * node_ns_per_parameter * setup.parameters

    # A pass has about 100 steps, or else lasts a quarter longer than link and node need.
    fragments = charter.training.fragments
    needed_steps = math.ceil(1.25 * max(link_s, node_s) / fragments / step_seconds(charter, setup))
    round_steps = max(1, round(100 / fragments), needed_steps)
    slowest_bps = min(link_bps / 2, 8 * (1 + 2 / 128) * setup.parameters / node_s)

    assert isinstance(charter.aggregation, SecureSum)
    return replace(
        charter,
        training=replace(charter.training, waits=True, round_seconds=0.0, inner_steps=round_steps * fragments),
        aggregation=replace(charter.aggregation, group_size=0, peers_per_member=0, floor_steps=0, bits=8),
        deadlines=replace(charter.deadlines, slowest_bps=int(round_to_two_digits(slowest_bps))),
        quality=NoFloor(),
    )
