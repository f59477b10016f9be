"""Builds the charters of simulations with the code of `tapestry found`, so that a new default is tested automatically.

`founded_charter` plans a run of one of the three `FAMILIES` for a real model's size, and `shrink_charter` then gives it
a vector of a few chunks. `consortium_charter` and `open_charter` do both at once, for tests that need a certain number
of peers or chunks. All use the keys of `tests.simulation`. Rules that `found` no longer writes are in
`legacy_charters.py`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from string import ascii_lowercase

import msgspec

from benchmarks.home.charters import TEXT
from peers.founding.charter import draft_charter
from peers.founding.families import choose_preset, with_lone_founder
from peers.founding.gradients import draft_options
from peers.founding.hyperparameters import with_spare_days
from peers.founding.members import with_members
from peers.founding.options import RunOptions
from swarm.charter.manifest import (
    CROSSING_MEMBERS,
    Charter,
    Corpus,
    Founders,
    Genesis,
    Member,
    Region,
    SecureSum,
)
from swarm.charter.needs import with_needs
from swarm.charter.rules import check_charter
from swarm.governance.draft import membership_tables
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from tests.governing import change_charter
from tests.simulation import CREATED_S, ELEMENTS, MEMBER_KEYS, REGIONS, peer_identity, with_initial_state_digest

FAMILIES = ("plain", "secure", "open")
PARAMETERS = 6_000_000
"""The size of the model for which `found` chooses the settings, before the vector is shrunk."""
CHUNK_ELEMENTS = 256
CHUNKS = 8
ROUND_S = 5.0
FOUR_MEMBERS = ("DE",) * 4
OPENING_KEY = Identity.from_seed(bytes([201]) + bytes(31))
_SMALL_BLOCK_ELEMENTS = 64
_SMALL_RUN = RunOptions(name="simulation", config_json="{}", warmup_steps=0, inner_lr=0.02, valid_days=10_000)
"""The rate suits the size of a `FakeTrainer`'s updates. The run is long, because some commands read the real date."""


def recovery_key(member: int) -> Identity:
    """Return the key with which a member can replace its lost member key."""
    return Identity.from_seed(bytes([202, member]) + bytes(30))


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
        return lone_founders_charter(replace(options, is_open=True, is_public=True), parameters, corpora=(TEXT,))
    options = replace(options, aggregation="secure_sum" if kind == "secure" else "mean")
    return members_charter(options, dict(zip(ascii_lowercase, countries, strict=False)), parameters)


def members_charter(
    options: RunOptions, countries: Mapping[str, str], parameters: int = PARAMETERS, witnesses: Sequence[PeerId] = ()
) -> Charter:
    """Return the charter of `found --member` for members with these names and countries, and one peer each."""
    options = with_members(replace(options, peers=len(countries)), countries, options.regions)
    keys = {name: (MEMBER_KEYS[number].peer_id, peer_identity(number).peer_id) for number, name in enumerate(countries)}
    recovery_keys = {name: recovery_key(number).peer_id for number, name in enumerate(countries)}
    members, founders, genesis = membership_tables(keys, recovery_keys)
    genesis = msgspec.structs.replace(genesis, witnesses=tuple(witnesses))
    return _found(replace(options, members=members, founders=founders.keys, genesis=genesis), parameters)


def lone_founders_charter(options: RunOptions, parameters: int = PARAMETERS, corpora: Sequence[Corpus] = ()) -> Charter:
    """Return the charter of `found` without `--member`. Member 0 is the founder, and peer 0 its server."""
    options = with_lone_founder(
        options, founder=MEMBER_KEYS[0].peer_id, opening_key=OPENING_KEY.peer_id, server=peer_identity(0).peer_id
    )
    return _found(options, parameters, corpora)


def masking_groups_of(group_size: int) -> dict[str, int]:
    """Return the changes to a founded charter's `aggregation` that give its groups this size, or with 0 remove them."""
    if group_size == 0:
        return {"group_size": 0, "peers_per_member": 0}
    return {"group_size": group_size}


def needs_without_governance(charter: Charter) -> str:
    """Return the release that a new charter needs for all but the rules that `found` always writes, which need 0.12."""
    charter = change_charter(charter, founders={"opening_key": ""}, governance={"ordered_log": False})
    if isinstance(charter.aggregation, SecureSum):
        charter = change_charter(charter, aggregation={"peers_per_member": 0, "floor_steps": 0})
    return with_needs(charter).needs


def _found(options: RunOptions, parameters: int, corpora: Sequence[Corpus] = ()) -> Charter:
    """Take the steps of `write_charter` that need no weights, on the simulation's date."""
    preset = choose_preset(options)
    options = draft_options(options)
    draft = draft_charter(options)
    draft = change_charter(
        draft,
        run={"created": CREATED_S, "expires": CREATED_S + draft.run.expires - draft.run.created},
        model={"parameters": parameters, "tokenizer_digest": "0" * 64},
        data={"corpora": tuple(corpora)},
    )
    charter = preset.complete(draft, options)
    return with_needs(with_spare_days(charter, options))


def shrink_charter(charter: Charter, chunks: int = CHUNKS, chunk_elements: int = CHUNK_ELEMENTS) -> Charter:
    """Return the same charter for a vector with `chunks` small chunks in each fragment."""
    if isinstance(charter.aggregation, SecureSum):
        charter = change_charter(charter, aggregation={"block_elements": chunk_elements})
    charter = _with_vector(charter, chunk_elements * chunks * charter.training.fragments, chunk_elements)
    check_charter(charter)
    return charter


def _with_vector(charter: Charter, elements: int, chunk_elements: int) -> Charter:
    charter = change_charter(charter, model={"parameters": elements}, reduce={"chunk_elements": chunk_elements})
    return with_needs(with_initial_state_digest(charter))


def consortium_charter(
    genesis: int,
    *,
    members: int = 12,
    witnesses: tuple[PeerId, ...] = (),
    round_s: float | None = None,
    is_secure: bool = False,
    faults: int | None = None,
    codec: str | None = None,
    elements: int = ELEMENTS,
    chunk_elements: int = 768,
    ceiling_s: float | None = None,
    regions: tuple[Region, ...] = REGIONS[:1],
    min_contributors: int = CROSSING_MEMBERS,
) -> Charter:
    """Return a small charter of `found --member`, whose members are named m0, m1 and so on.

    Member 0 is the only founder, so that a test can sign a restart with one key.

    Args:
        genesis: The number of peers that begin the run. `found` chooses the rules for their members.
        members: The number of members. Those without a genesis peer are like members that were admitted later.
        round_s: The value of `--round-seconds`. Without it, rounds wait for everybody's steps, as with `--wait`.
        faults: The value of `--faults`.
        ceiling_s: A shorter limit on deadlines, for tests that wait for them.
        min_contributors: The members that a sum needs to leave its region. With 1, a few peers can span regions.
    """
    options = replace(
        _SMALL_RUN,
        round_seconds=round_s,
        wait=None if round_s else True,
        aggregation="secure_sum" if is_secure else "mean",
        faults=faults,
        min_contributors=min_contributors,
        single_update_may_cross=min_contributors < CROSSING_MEMBERS,
        codec=codec,
    )
    names = [f"m{number}" for number in range(members)]
    founding_names = names[: max(2, genesis)]
    charter = members_charter(options, dict.fromkeys(founding_names, "DE"), elements, witnesses)

    all_members = [Member(name=name, key=key.peer_id) for name, key in zip(names, MEMBER_KEYS, strict=False)]
    charter = change_charter(
        charter,
        regions=regions,
        members=(*charter.members, *all_members[len(founding_names) :]),
        founders=Founders(keys=(MEMBER_KEYS[0].peer_id,), threshold=1),
    )
    if is_secure:
        charter = change_charter(charter, aggregation={"block_elements": _SMALL_BLOCK_ELEMENTS})
    return _with_vector(_with_swarm(charter, genesis, ceiling_s), elements, chunk_elements)


def open_charter(
    genesis: int = 1,
    *,
    round_s: float = ROUND_S,
    is_public: bool = False,
    corpora: Sequence[Corpus] = (),
    codec: str | None = None,
    elements: int = ELEMENTS,
    chunk_elements: int = 768,
    ceiling_s: float | None = None,
) -> Charter:
    """Return a small charter of `found --open` or `--public`. All but the founder's `genesis` peers are volunteers."""
    options = replace(
        _SMALL_RUN,
        is_open=True,
        is_public=is_public,
        round_seconds=round_s,
        codec=codec,
    )
    charter = lone_founders_charter(options, elements, corpora)
    return _with_vector(_with_swarm(charter, genesis, ceiling_s), elements, chunk_elements)


def _with_swarm(charter: Charter, genesis: int, ceiling_s: float | None) -> Charter:
    """Return the charter with this many genesis peers, which belong to its members in turn, and this deadline."""
    peers = tuple(peer_identity(number).peer_id for number in range(genesis))
    names = tuple(charter.members[number % len(charter.members)].name for number in range(genesis))
    return change_charter(
        charter,
        genesis=Genesis(peers=peers, members=names, witnesses=charter.genesis.witnesses),
        deadlines={"ceiling_s": ceiling_s or charter.deadlines.ceiling_s},
    )
