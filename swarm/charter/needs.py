"""Fills in and checks the release that a charter needs, so that an older peer names that release, not an unknown key.

A charter without newer fields than the first release's needs none. `with_needs` fills in `needs` when a charter is made.
`check_readable` reads it before the strict decoding.
"""

import re

import msgspec

from swarm.charter.manifest import Charter, SecureSum
from swarm.errors import CharterError
from swarm.text.escaping import SPELLING
from swarm.versioning import serialization

_RELEASE = re.compile(r"[0-9]{1,4}\.[0-9]{1,4}")
_READS_ALL_SCRIPTS = "0.9"
"""Earlier releases take joiners and wide spaces in a name for control characters."""
_TAKES_CLUSTERS, EARLIER_MAX_PARAMETERS = "0.10", 10**12
"""Earlier releases refuse more parameters, and secure sums in fragments."""


def with_needs(charter: Charter) -> Charter:
    """The charter, with the oldest release that reads all of it in `needs`; empty for the first release."""
    release = serialization.required_release(msgspec.structs.replace(charter, needs=""))
    names = [charter.run.name, charter.model.origin, charter.model.licence, *charter.data.licences]
    names += (each.name for each in (*charter.members, *charter.regions, *charter.data.corpora))
    names += (licence for corpus in charter.data.corpora for licence in corpus.licences)
    if serialization.is_newer(_READS_ALL_SCRIPTS, release) and any(map(SPELLING.search, names)):
        release = _READS_ALL_SCRIPTS
    has_masked_fragments = charter.training.fragments > 1 and isinstance(charter.aggregation, SecureSum)
    is_refused = has_masked_fragments or charter.model.parameters > EARLIER_MAX_PARAMETERS
    if is_refused and serialization.is_newer(_TAKES_CLUSTERS, release):
        release = _TAKES_CLUSTERS
    return msgspec.structs.replace(charter, needs="" if release == serialization.FIRST_RELEASE else release)


def check_needs(charter: Charter) -> None:
    """Refuses a charter that needs a newer release than it says: older peers could not tell why they cannot read it.

    Raises:
        CharterError: the message says what to write.
    """
    check_readable(charter.needs)
    release = with_needs(charter).needs
    if release and serialization.is_newer(release, charter.needs or serialization.FIRST_RELEASE):
        raise CharterError(f'the charter sets what releases before {release} cannot read: add needs = "{release}"')


def check_readable(needs: object) -> None:
    """Raises CharterError if a charter needs a newer release than this one."""
    if needs in (None, ""):
        return
    if not isinstance(needs, str) or _RELEASE.fullmatch(needs) is None:
        raise CharterError('the charter\'s needs must be a release, such as "0.2"')
    if serialization.is_newer(needs, serialization.CURRENT_RELEASE):
        raise CharterError(
            f"the charter needs Tapestry {needs}, and this is {serialization.CURRENT_RELEASE}: upgrade this machine"
        )


class _Charter(msgspec.Struct):
    needs: str = ""


class _Amendment(msgspec.Struct):
    charter: _Charter


class _Signed(msgspec.Struct):
    amendment: _Amendment


def check_readable_amendment(data: bytes) -> None:
    """Like `check_readable`, for the charter in an amendment that could not be decoded. Raises CharterError."""
    try:
        check_readable(msgspec.json.decode(data, type=_Signed).amendment.charter.needs)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return  # no amendment at all: the caller says what is wrong
