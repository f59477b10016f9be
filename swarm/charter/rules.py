"""Checks a charter for consistency (`check_charter`), and holds the limit of every number and string in it.

Pure: no clock, no files, no signatures (`signing.py` has those). A charter may come from a stranger. So every size has
a limit, and every text is printable before a terminal shows it. The rules:

 1. every number is finite and in range, every text within its length and free of control characters;
 2. names, keys, peers and jurisdictions occur once; "open" is no member's name;
 3. keys and peers are canonical Ed25519 peer ids; a member's key runs no peer;
 4. members x cap >= 1, where all openly admitted volunteers together are one member;
 5. 1 <= threshold <= founders; at least one genesis peer and one region;
 6. chunks are whole blocks; the deadline's floor is not above its ceiling; the run ends after it begins;
 7. secure sums take three members, uniform weights and a majority, and the sum of an element fits into 16 bits;
 8. quorum kind `available` is for runs that admit anybody, and has no witnesses, since no peer waits for their votes;
 9. over several regions a sum holds three members, or is masked across them, or single updates may cross;
10. licences of data are names, each once;
11. a charter that older releases cannot read names the first release that can in `needs`;
12. a recipe for inner steps and a decay of their rate are for mode `diloco`, which has an inner optimizer;
13. corpora have names and digests of their own, licences, and the tokens of the run's tokenizer; all or none a share;
14. fragments have sixteen chunks and an inner step each; they are for mode `diloco`, and trainers that do not wait are
    for its plain means;
15. one rule says when a round is due; a committee has one member at most, and no witness.
"""

import re
from collections.abc import Sequence

import msgspec

from swarm.charter import manifest
from swarm.charter.about import check_about
from swarm.charter.checks import (
    HEX_DIGEST,
    MAX_NAME_CHARACTERS,
    check_count,
    check_digest,
    check_fraction,
    check_name,
    check_number,
    check_peer_id,
    check_positive,
    check_text,
    check_unique,
    fold_name,
)
from swarm.charter.data_rules import check_corpora, check_licences
from swarm.charter.model import check_vector
from swarm.charter.needs import EARLIER_MAX_PARAMETERS, check_needs
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId

UNNAMED_JURISDICTION = "ZZ"
"""ISO 3166 leaves this code to its users. A run that has it admits machines whose place is unknown."""
OPEN_MEMBER = "open"
"""The one member that all volunteers belong to."""

MAX_CONFIG_BYTES = 262_144
MAX_ORIGIN_CHARACTERS = 256
MAX_UNIX_S = 253_402_300_799
"""The last second of the year 9999."""
MAX_PARAMETERS = 2_000_000_000_000
MAX_CHUNKS = 2**18
"""The Merkle leaves of a state with three vectors then fit into one frame."""
_MAX_RANGES = 2**24
"""Of one round's secure sums. They fill half of the frame that carries its record."""
MAX_INNER_STEPS = 1_000_000
MIN_ROUND_S, MAX_ROUND_S = 0.1, 86_400.0
MAX_TARGET_TOKENS = 2**40
MAX_BATCH_SEQUENCES = 65_536
MAX_SEQUENCE_BYTES = 1_048_576
MAX_RATE = 10.0
"""The limit of learning rates and weight decays."""
MAX_FULL_LR_PEERS = 1000
MAX_GRAD_NORM = 1e6
MAX_DECAY_ROUND = 2**40
MAX_RUN_TOKENS = 10**15
MAX_BLOCK_ELEMENTS = 65_536
FEW_BITS_BLOCKS = (64, 128, 256)
MIN_CHUNKS_PER_FRAGMENT = 16
"""At least so many, since chunks are dealt to their owners."""
MAX_CHUNK_ELEMENTS = 16_777_216
"""64 MiB of float32: a peer must be able to buffer that much for one chunk."""
MAX_RMS = 2.0**60
"""Far below the limit for values on the wire."""
MAX_CONTRIBUTORS = 10_000
SECURE_MEMBERS = 3
"""The fewest members of a secure sum. In a sum of two, each member can compute the other's update."""
MAX_SECURE_BITS = 14
"""With so many bits, the sum of three members of weight 1 still fits into a word."""
MAX_KAPPA = 1_000.0
MIN_SECURE_RMS = 1e-30
MAX_DEADLINE_S = 86_400.0
MAX_MAD_FACTOR = 1_000.0
MIN_LINK_BPS, MAX_LINK_BPS = 1_000, 2**40
MAX_TOLERANCE_PERCENT = 10_000.0
MAX_DELTA = 1e-3
"""A guarantee with a larger delta says next to nothing."""
MAX_EPSILON, MAX_NOISE = 100.0, 1000.0
MAX_REGIONS = 256
MAX_JURISDICTIONS = 676
"""26 x 26: all possible two-letter codes."""
MAX_MEMBERS = 10_000
MAX_FOUNDERS = 256
MAX_GENESIS_PEERS = 4_096

_JURISDICTION = re.compile(r"[A-Z]{2}")


def check_charter(charter: manifest.Charter) -> None:
    """Judges the payload alone.

    Raises:
        CharterError: one sentence with the first rule that is broken.
    """
    _check_run_and_model(charter)  # first, because no `needs` helps a model that is too large
    check_needs(charter)
    _check_round(charter)  # early, because fragments are counted in its chunks
    _check_training(charter)
    _check_people(charter)
    if charter.training.round_seconds:
        check_number("training.round_seconds", charter.training.round_seconds, MIN_ROUND_S, MAX_ROUND_S)
        if charter.training.target_tokens:
            raise CharterError("a round is due after training.round_seconds or training.target_tokens: set only one")
    _check_quorum(charter)
    check_positive("privacy.delta", charter.privacy.delta, MAX_DELTA)
    if charter.privacy.epsilon or charter.privacy.noise_multiplier:
        check_positive("privacy.epsilon", charter.privacy.epsilon, MAX_EPSILON)
        check_positive("privacy.noise_multiplier", charter.privacy.noise_multiplier, MAX_NOISE)
    _check_aggregation(charter)
    _check_frames(charter)
    check_licences("data.licences", charter.data.licences)
    check_corpora(charter)
    _check_regions(charter)
    _check_borders(charter)


def is_jurisdiction(text: str) -> bool:
    """Whether the text has the form of an ISO 3166 alpha-2 code."""
    return _JURISDICTION.fullmatch(text) is not None


def _check_run_and_model(charter: manifest.Charter) -> None:
    check_about(charter.run)
    check_number("run.created", charter.run.created, 0, MAX_UNIX_S)
    check_number("run.expires", charter.run.expires, 0, MAX_UNIX_S)
    if charter.run.expires <= charter.run.created:
        raise CharterError("run.expires is not after run.created")
    check_number("run.final_rounds", charter.run.final_rounds, 0, MAX_DECAY_ROUND)
    check_number("run.scoring_seconds", charter.run.scoring_seconds, 0, int(MAX_ROUND_S))
    check_number("model.parameters", charter.model.parameters, 1, MAX_PARAMETERS)
    check_digest("model.schema_digest", charter.model.schema_digest)
    check_digest("model.state_digest", charter.model.state_digest)
    for key in ("checkpoint_digest", "tokenizer_digest", "files_digest"):
        if (digest := getattr(charter.model, key)) and HEX_DIGEST.fullmatch(digest) is None:
            raise CharterError(f"model.{key} must be empty or 64 lowercase hexadecimal digits")
    check_text("model.origin", charter.model.origin, MAX_ORIGIN_CHARACTERS)
    check_text("model.licence", charter.model.licence, MAX_ORIGIN_CHARACTERS)
    if charter.model.config_json:
        if len(charter.model.config_json.encode()) > MAX_CONFIG_BYTES:
            raise CharterError(f"model.config_json is longer than {MAX_CONFIG_BYTES} bytes")
        try:
            msgspec.json.decode(charter.model.config_json, type=dict[str, msgspec.Raw])
        except (msgspec.DecodeError, RecursionError):
            raise CharterError("model.config_json is not a JSON object") from None
    check_vector(charter.model)


def _check_training(charter: manifest.Charter) -> None:
    training, outer = charter.training, charter.outer
    check_number("training.inner_steps", training.inner_steps, 1, MAX_INNER_STEPS)
    check_number("training.target_tokens", training.target_tokens, 0, MAX_TARGET_TOKENS)
    check_number("training.batch_size", training.batch_size, 1, MAX_BATCH_SEQUENCES)
    check_number("training.sequence_length", training.sequence_length, 1, MAX_SEQUENCE_BYTES)
    check_positive("training.inner_lr", training.inner_lr, MAX_RATE)
    check_number("training.inner_weight_decay", training.inner_weight_decay, 0.0, MAX_RATE)
    _check_recipe(charter)
    _check_fragments(charter)
    check_positive("outer.lr", outer.lr, MAX_RATE)
    if isinstance(outer, manifest.AdamW):
        check_fraction("outer.beta1", outer.beta1)
        check_fraction("outer.beta2", outer.beta2)
        check_positive("outer.eps", outer.eps, 1.0)
        check_number("outer.weight_decay", outer.weight_decay, 0.0, MAX_RATE)
    else:
        check_fraction("outer.momentum", outer.momentum)
        check_number("outer.full_lr_peers", outer.full_lr_peers, 0, MAX_FULL_LR_PEERS)
        if outer.state_dtype == "bfloat16" and outer.momentum > 0.99:  # rounding would undo the momentum's decay
            raise CharterError('outer.momentum above 0.99 needs outer.state_dtype = "float32": change either')
        if outer.schedule == "adaptive" and (training.mode != "diloco" or outer.lr < 1 or not outer.momentum):
            raise CharterError(
                'outer.schedule = "adaptive" needs mode diloco, an outer.lr of 1 or more and an outer.momentum above '
                "0: change those, or leave it out"
            )


def _check_fragments(charter: manifest.Charter) -> None:
    training = charter.training
    check_number("training.fragments", training.fragments, 1, training.inner_steps)
    if training.fragments > 1 and training.mode == "gradient":
        raise CharterError("training.fragments is for mode diloco: leave it out")
    if not training.waits and (training.mode == "gradient" or isinstance(charter.aggregation, manifest.SecureSum)):
        raise CharterError("training.waits = false is for plain means of mode diloco: leave it out")
    chunks = -(-charter.model.parameters // charter.reduce.chunk_elements)
    if training.fragments > 1 and charter.model.parameters and chunks < MIN_CHUNKS_PER_FRAGMENT * training.fragments:
        raise CharterError(
            f"training.fragments = {training.fragments} needs {MIN_CHUNKS_PER_FRAGMENT * training.fragments} chunks, and the "
            f"model has {chunks} of {charter.reduce.chunk_elements:,} parameters: take fewer fragments"
        )


def _check_frames(charter: manifest.Charter) -> None:
    parameters, rule = charter.model.parameters, charter.aggregation
    if parameters <= EARLIER_MAX_PARAMETERS:  # earlier releases accepted these with any chunks
        return
    if charter.reduce.chunk_elements < (least := -(-parameters // MAX_CHUNKS)):
        raise CharterError(f"the model has too many chunks: reduce.chunk_elements must be {least:,} or more")
    blocks = parameters // rule.block_elements if isinstance(rule, manifest.SecureSum) else 0
    if charter.training.fragments < (least := -(-blocks // _MAX_RANGES)):
        raise CharterError(f"a record cannot hold the ranges of such secure sums: raise training.fragments to {least}")


def _check_recipe(charter: manifest.Charter) -> None:
    recipe, decay = charter.training.recipe, charter.lr_decay
    check_fraction("training.recipe.beta1", recipe.beta1)
    check_fraction("training.recipe.beta2", recipe.beta2)
    check_fraction("training.recipe.muon_momentum", recipe.muon_momentum)
    check_number("training.recipe.max_grad_norm", recipe.max_grad_norm, 0.0, MAX_GRAD_NORM)
    check_number("training.recipe.warmup_steps", recipe.warmup_steps, 0, MAX_INNER_STEPS)
    check_number("lr_decay.from_round", decay.from_round, 0, MAX_DECAY_ROUND)
    check_number("lr_decay.rounds", decay.rounds, 1, MAX_DECAY_ROUND)
    check_number("lr_decay.tokens", decay.tokens, 0, MAX_RUN_TOKENS)
    if charter.training.mode == "gradient" and (recipe, decay) != (manifest.Recipe(), manifest.RateDecay()):
        raise CharterError('training.mode "gradient" has no inner optimizer: leave out training.recipe and lr_decay')


def _check_round(charter: manifest.Charter) -> None:
    reduce, deadlines = charter.reduce, charter.deadlines
    check_number("reduce.block_elements", reduce.block_elements, 1, MAX_BLOCK_ELEMENTS)
    check_number("reduce.chunk_elements", reduce.chunk_elements, 1, MAX_CHUNK_ELEMENTS)
    if reduce.chunk_elements % reduce.block_elements:
        raise CharterError(
            f"reduce.chunk_elements ({reduce.chunk_elements}) is not a multiple of "
            f"reduce.block_elements ({reduce.block_elements})"
        )
    if reduce.codec in ("int2", "int3") and reduce.block_elements not in FEW_BITS_BLOCKS:
        raise CharterError(f"reduce.block_elements ({reduce.block_elements}) of {reduce.codec} must be 64, 128 or 256")
    if reduce.chunk_elements % manifest.BLOCK_ELEMENTS.get(reduce.result_codec, 1):
        raise CharterError(f"reduce.chunk_elements ({reduce.chunk_elements}) is no multiple of result_codec's blocks")
    check_positive("reduce.max_rms", reduce.max_rms, MAX_RMS)
    check_number("reduce.min_contributors", reduce.min_contributors, 1, MAX_CONTRIBUTORS)
    check_positive("deadlines.floor_s", deadlines.floor_s, MAX_DEADLINE_S)
    check_positive("deadlines.ceiling_s", deadlines.ceiling_s, MAX_DEADLINE_S)
    if deadlines.floor_s > deadlines.ceiling_s:
        raise CharterError("deadlines.floor_s is above deadlines.ceiling_s")
    check_number("deadlines.mad_factor", deadlines.mad_factor, 0.0, MAX_MAD_FACTOR)
    if deadlines.slowest_bps:
        check_number("deadlines.slowest_bps", deadlines.slowest_bps, MIN_LINK_BPS, MAX_LINK_BPS)
    check_number("deadlines.fastest_bps", deadlines.fastest_bps, MIN_LINK_BPS, MAX_LINK_BPS)
    check_number("weights.cap_percent", charter.weights.cap_percent, 1, 100)
    if isinstance(charter.quality, manifest.QualityVotes):
        check_number("quality.tolerance_percent", charter.quality.tolerance_percent, 0.0, MAX_TOLERANCE_PERCENT)
    check_count("members", len(charter.members), 0, MAX_MEMBERS)
    members = len(charter.members) + charter.admits_volunteers
    if members * charter.weights.cap < 1:
        raise CharterError(
            f"{members} members x cap of {charter.weights.cap_percent} % is below 100 %: "
            "raise weights.cap_percent or add members"
        )


def _check_people(charter: manifest.Charter) -> None:
    for member in charter.members:
        check_name("members.name", member.name)
        if fold_name(member.name) == OPEN_MEMBER:
            raise CharterError(f'no member may be called "{OPEN_MEMBER}": volunteers of an open run go by it')
        check_peer_id("members.key", member.key)
    check_unique("member name", (fold_name(member.name) for member in charter.members))
    check_unique("member key", (member.key for member in charter.members))
    check_number("governance.amend_threshold", charter.governance.amend_threshold, 0, len(charter.members))

    founders = charter.founders
    check_count("founders.keys", len(founders.keys), 1, MAX_FOUNDERS)
    for key in founders.keys:
        check_peer_id("founders.keys", key)
    check_unique("founder key", founders.keys)
    check_number("founders.threshold", founders.threshold, 1, len(founders.keys))

    genesis = charter.genesis
    check_count("genesis.peers", len(genesis.peers), 1, MAX_GENESIS_PEERS)
    check_count("genesis.witnesses", len(genesis.witnesses), 0, MAX_GENESIS_PEERS)
    voter_set = (*genesis.peers, *genesis.witnesses)
    for peer in voter_set:
        check_peer_id("genesis", peer)
    check_unique("genesis peer or witness", voter_set)
    check_voter_members("genesis", genesis.peers, genesis.members, charter)
    for member in charter.members:
        if member.key in voter_set:
            raise CharterError(
                f"the key of member {member.name} is also a genesis peer: a member's key signs passports "
                "and runs no peer, so make a second key"
            )


def check_voter_member_names(what: str, peers: Sequence[PeerId], members: Sequence[str]) -> None:
    """Raises CharterError if members of electors are named badly, or not one for each peer."""
    if members and len(members) != len(peers):
        raise CharterError(f"{what} names {len(members)} members for {len(peers)} peers: one each, or none at all")
    for name in filter(None, members):
        check_name(f"{what}: a member's name", name)


def check_voter_members(what: str, peers: Sequence[PeerId], members: Sequence[str], charter: manifest.Charter) -> None:
    """Raises CharterError if members of electors are named that no passport under this charter could have."""
    check_voter_member_names(what, peers, members)
    known = {"", *(member.name for member in charter.members)}
    if charter.admits_volunteers:
        known.add(OPEN_MEMBER)
    for name in members:
        if name not in known:
            raise CharterError(f"{what} counts a peer as {name[:MAX_NAME_CHARACTERS]!r}'s, which is no member")


def _check_quorum(charter: manifest.Charter) -> None:
    if charter.quorum.kind == "committee" and (len(charter.members) > 1 or charter.genesis.witnesses):
        raise CharterError('quorum.kind "committee" is for one member, without witnesses: take "majority"')
    if charter.quorum.spread and charter.quorum.kind != "committee":
        raise CharterError('quorum.spread needs quorum.kind = "committee"')
    if charter.quorum.kind != "available":
        return
    if charter.admission.kind != "open":
        raise CharterError('quorum.kind "available" is for runs with admission "open": members\' runs need a majority')
    if charter.genesis.witnesses:
        raise CharterError('quorum.kind "available" has no witnesses: whoever is there goes on without votes of others')


def _check_aggregation(charter: manifest.Charter) -> None:
    rule = charter.aggregation
    if charter.weights.audited and not (isinstance(rule, manifest.Mean) and rule.guarded and len(charter.regions) == 1):
        raise CharterError("weights.audited needs aggregation.guarded and one region")
    if isinstance(rule, manifest.Mean) and rule.checked:
        if not rule.guarded:
            raise CharterError("aggregation.checked needs aggregation.guarded")
        # Larger blocks can quantise an honest mean so badly that it fails the check.
        if (most := manifest.BLOCK_ELEMENTS.get(charter.reduce.codec)) and charter.reduce.block_elements > most:
            raise CharterError(f"aggregation.checked needs reduce.block_elements of {most} at most")
    if not isinstance(rule, manifest.SecureSum):
        return
    check_number("aggregation.bits", rule.bits, 2, MAX_SECURE_BITS)
    check_number("aggregation.block_elements", rule.block_elements, 1, MAX_BLOCK_ELEMENTS)
    if rule.block_elements & (rule.block_elements - 1):
        raise CharterError(f"aggregation.block_elements ({rule.block_elements}) is not a power of two")
    if charter.reduce.chunk_elements % rule.block_elements:
        raise CharterError("reduce.chunk_elements is not a multiple of aggregation.block_elements")
    check_positive("aggregation.initial_rms", rule.initial_rms, MAX_RMS)
    check_positive("aggregation.floor_rms", rule.floor_rms, MAX_RMS)
    if not MIN_SECURE_RMS <= rule.floor_rms <= rule.initial_rms:
        raise CharterError(f"aggregation.floor_rms is below {MIN_SECURE_RMS:g} or above aggregation.initial_rms")
    check_number("aggregation.kappa", rule.kappa, 1.0, MAX_KAPPA)
    members = len(charter.members) + (charter.admission.kind != "member")
    if members < SECURE_MEMBERS:
        raise CharterError(f"a secure sum of {members} members hides nothing: it takes {SECURE_MEMBERS}")
    if charter.quorum.kind == "available":
        raise CharterError('a secure sum needs quorum.kind "majority": on two chains one update would be in two sums')
    if charter.weights.policy != "uniform":
        raise CharterError('a secure sum needs weights.policy "uniform": token counts do not fit into 16 bits')
    if charter.reduce.levels == 1 and len(charter.regions) > 1 and not rule.across_regions:
        raise CharterError("one level over several regions masks across them: set aggregation.across_regions")


def _check_regions(charter: manifest.Charter) -> None:
    check_count("regions", len(charter.regions), 1, MAX_REGIONS)
    for region in charter.regions:
        check_name("regions.name", region.name)
        check_count(f"jurisdictions of region {region.name}", len(region.jurisdictions), 1, MAX_JURISDICTIONS)
        for code in region.jurisdictions:
            if not is_jurisdiction(code):
                raise CharterError(
                    f"{code[:16]!r} in region {region.name} is not a two-letter ISO 3166 code such as DE"
                )
    check_unique("region name", (fold_name(region.name) for region in charter.regions))
    check_unique("jurisdiction", (code for region in charter.regions for code in region.jurisdictions))


def _check_borders(charter: manifest.Charter) -> None:
    reduce, rule = charter.reduce, charter.aggregation
    is_masked = isinstance(rule, manifest.SecureSum) and rule.across_regions
    if len(charter.regions) == 1 or is_masked or reduce.single_update_may_cross:
        return
    if reduce.min_contributors < manifest.CROSSING_MEMBERS:
        raise CharterError(
            f"reduce.min_contributors is {reduce.min_contributors}, and over several regions a sum of fewer than "
            f"{manifest.CROSSING_MEMBERS} members tells single updates: set single_update_may_cross as well, or "
            f"min_contributors to {manifest.CROSSING_MEMBERS} or more, or aggregation.across_regions"
        )
    if reduce.levels == 1:
        raise CharterError(
            "reduce.levels is 1, and in one group over several regions single updates cross borders: set levels to 2, "
            "or single_update_may_cross"
        )
