"""Computes and checks a charter's `needs`, which is the oldest release that can read it.

With this field, an older peer can tell its user to upgrade, instead of failing on an unknown key. `with_needs` fills it
in when a charter is made, and `check_readable` looks at it before the strict decoding. It is empty for a charter that
the first release can read. An amendment may raise it (`swarm.compat.charters`).
"""

import re

import msgspec

from swarm.charter.manifest import Charter, SecureSum
from swarm.errors import CharterError
from swarm.text.escaping import SPACES_AND_JOINERS
from swarm.versioning import serialization

_RELEASE = re.compile(r"[0-9]{1,4}\.[0-9]{1,4}")
_ALL_SCRIPTS_RELEASE = "0.9"
"""Earlier releases mistake joiners and wide spaces in a name for control characters."""
_CLUSTERS_RELEASE = "0.10"
"""Earlier releases refuse secure sums with fragments, and models above `EARLIER_MAX_PARAMETERS`."""
_MASKED_OVERLAP_RELEASE = "0.11"
"""Earlier releases refuse secure sums whose trainers do not wait."""
_WITHDRAWALS_RELEASE = "0.11"
"""Earlier releases cannot read a member's withdrawal of data."""
_KEY_CHANGES_RELEASE = "0.11"
"""Earlier releases cannot read recovery keys and key changes."""
_DECLARATIONS_RELEASE = "0.12"
"""Earlier releases cannot read a join that declares an optimizer, a wish for momentum or its first batches."""
EARLIER_MAX_PARAMETERS = 10**12


def with_needs(charter: Charter) -> Charter:
    """Return the charter with `needs` set to the oldest release that can read all of it."""
    # The fields that it uses determine a first bound. Some values of old fields need a newer release too.
    release = serialization.required_release(msgspec.structs.replace(charter, needs=""))

    if serialization.is_newer(_ALL_SCRIPTS_RELEASE, release) and _has_joiners_in_names(charter):
        release = _ALL_SCRIPTS_RELEASE

    is_masked = isinstance(charter.aggregation, SecureSum)
    has_masked_fragments = is_masked and charter.training.fragments > 1
    is_very_large = charter.model.parameters > EARLIER_MAX_PARAMETERS
    if (has_masked_fragments or is_very_large) and serialization.is_newer(_CLUSTERS_RELEASE, release):
        release = _CLUSTERS_RELEASE

    has_masked_overlap = is_masked and not charter.training.waits
    if has_masked_overlap and serialization.is_newer(_MASKED_OVERLAP_RELEASE, release):
        release = _MASKED_OVERLAP_RELEASE

    has_declarations = charter.has_declared_optimizer or charter.has_momentum_on_request
    if has_declarations and serialization.is_newer(_DECLARATIONS_RELEASE, release):
        release = _DECLARATIONS_RELEASE

    needs = "" if release == serialization.FIRST_RELEASE else release
    return msgspec.structs.replace(charter, needs=needs)


def _has_joiners_in_names(charter: Charter) -> bool:
    """Return whether any name or licence in a charter has a joiner or a wide space."""
    names = [charter.run.name, charter.model.origin, charter.model.licence, *charter.data.licences]
    names += [table.name for table in (*charter.members, *charter.regions, *charter.data.corpora)]
    for corpus in charter.data.corpora:
        names += corpus.licences
    return any(map(SPACES_AND_JOINERS.search, names))


def carries_withdrawals(charter: Charter) -> bool:
    """Return whether every peer of a run can read a withdrawal of data, and a restart that refers to one."""
    return not serialization.is_newer(_WITHDRAWALS_RELEASE, charter.needs or serialization.FIRST_RELEASE)


def replaces_keys(charter: Charter) -> bool:
    """Return whether every peer of a run can read a member's recovery key, and a change of its key."""
    return not serialization.is_newer(_KEY_CHANGES_RELEASE, charter.needs or serialization.FIRST_RELEASE)


def compares_batches(charter: Charter) -> bool:
    """Return whether a run's joins may state a checksum of their first batches, which no border or mask must hide."""
    is_readable = not serialization.is_newer(_DECLARATIONS_RELEASE, charter.needs or serialization.FIRST_RELEASE)
    return is_readable and len(charter.regions) == 1 and not isinstance(charter.aggregation, SecureSum)


def check_needs(charter: Charter) -> None:
    """Refuse a charter that needs a newer release than it states, because older peers could not explain their failure.

    Raises:
        CharterError: The message says which value to write.
    """
    check_readable(charter.needs)
    required = with_needs(charter).needs
    declared = charter.needs or serialization.FIRST_RELEASE
    if required and serialization.is_newer(required, declared):
        raise CharterError(f'the charter sets what releases before {required} cannot read: add needs = "{required}"')


def check_readable(needs: object) -> None:
    """Raise `CharterError` if the raw value of `needs` is malformed, or names a newer release than this one."""
    if needs in (None, ""):
        return
    if not isinstance(needs, str) or _RELEASE.fullmatch(needs) is None:
        raise CharterError('the charter\'s needs must be a release, such as "0.2"')
    if serialization.is_newer(needs, serialization.CURRENT_RELEASE):
        raise CharterError(
            f"the charter needs Tapestry {needs}, and this is {serialization.CURRENT_RELEASE}: upgrade this machine"
        )


# These types extract only `needs` from a signed amendment, and ignore all other keys.
class _Charter(msgspec.Struct):
    needs: str = ""


class _Amendment(msgspec.Struct):
    charter: _Charter


class _Signed(msgspec.Struct):
    amendment: _Amendment


def check_readable_amendment(data: bytes) -> None:
    """Apply `check_readable` to the charter in an amendment that could not be decoded."""
    try:
        check_readable(msgspec.json.decode(data, type=_Signed).amendment.charter.needs)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return  # This is not an amendment at all, which the caller reports.
