"""Builds the charters that `tapestry found` writes, with the simulation's keys and a vector of a few chunks."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from string import ascii_lowercase

import msgspec

from benchmarks.home.charters import TEXT
from peers.founding import members
from peers.founding.charter import draft_charter
from peers.founding.options import RunOptions
from peers.founding.presets import HOME_LINKS, Preset
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, Data, Genesis, Member, Region
from swarm.charter.needs import with_needs
from swarm.charter.rules import check_charter
from swarm.compat.charters import without_older_peers
from swarm.governance.draft import membership_tables
from swarm.identity.peer_id import PeerId
from tests.governing import change_charter
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity, with_initial_state_digest

PARAMETERS = 6_000_000
"""The size of the model for which `found` chooses the settings, before the vector is shrunk."""
CHUNK_ELEMENTS = 256
CHUNKS = 8
ROUND_S = 5.0
FOUR_MEMBERS = ("DE",) * 4


def founded_charter(
    kind: str, parameters: int = PARAMETERS, round_s: float | None = ROUND_S, countries: Sequence[str] = FOUR_MEMBERS
) -> Charter:
    """Return the charter of a run without a warm-up.

    The kinds are "plain" (`found --member` for each of the `countries`), "secure" (the same with `--secure`) and "open"
    (`found --public --corpus`).
    """
    round_seconds = None if kind == "secure" else round_s
    options = RunOptions(name=kind, config_json="{}", warmup_steps=0, round_seconds=round_seconds)
    if kind == "open":
        return _complete(_with_founder_and_server(options), HOME_LINKS, parameters, Data(corpora=(TEXT,)))
    options = replace(options, aggregation="secure_sum" if kind == "secure" else "mean")
    return members_charter(options, dict(zip(ascii_lowercase, countries, strict=False)), parameters)


def members_charter(
    options: RunOptions, countries: Mapping[str, str], parameters: int = PARAMETERS, witnesses: Sequence[PeerId] = ()
) -> Charter:
    """Return the charter of `found --member` for members with these names and countries, and one peer each."""
    options = members.with_members(replace(options, peers=len(countries)), countries, [])
    keys = {name: (MEMBER_KEYS[number].peer_id, peer_identity(number).peer_id) for number, name in enumerate(countries)}
    named_members, founders, genesis = membership_tables(keys)
    genesis = msgspec.structs.replace(genesis, witnesses=tuple(witnesses))
    options = replace(options, members=named_members, founders=founders.keys, genesis=genesis)
    return _complete(options, members.preset_for_members(HOME_LINKS), parameters, Data(corpora=()))


def _complete(options: RunOptions, preset: Preset, parameters: int, data: Data) -> Charter:
    charter = draft_charter(options)
    charter = change_charter(
        charter,
        run={"created": CREATED_S, "expires": CREATED_S + 90 * 86_400},
        model={"parameters": parameters, "tokenizer_digest": "0" * 64},
        data=data,
    )
    return without_older_peers(preset.complete(charter, options))


def _with_founder_and_server(options: RunOptions) -> RunOptions:
    founder = MEMBER_KEYS[0].peer_id
    return replace(
        options,
        is_open=True,
        is_public=True,
        regions=(Region(name="world", jurisdictions=("DE",)),),
        members=(Member(name="founder", key=founder),),
        founders=(founder,),
        genesis=Genesis(peers=(peer_identity(0).peer_id,), members=("founder",)),
    )


def shrink_charter(charter: Charter, chunks: int = CHUNKS, chunk_elements: int = CHUNK_ELEMENTS) -> Charter:
    """Return the same charter for a vector with `chunks` small chunks in each fragment."""
    elements = chunk_elements * chunks * charter.training.fragments
    if Run(charter).secure is not None:
        charter = change_charter(charter, aggregation={"block_elements": chunk_elements})
    charter = change_charter(charter, model={"parameters": elements}, reduce={"chunk_elements": chunk_elements})
    charter = with_needs(with_initial_state_digest(charter))
    check_charter(charter)
    return charter
