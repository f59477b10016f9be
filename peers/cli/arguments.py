"""Turns typed text into typed values. A wrong value is a UsageError that quotes it."""

import json
import re
from collections.abc import Sequence
from decimal import Decimal
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from swarm.charter.checks import check_name
from swarm.charter.countries import all_codes, code_of
from swarm.charter.documents import read_document
from swarm.charter.manifest import Region
from swarm.charter.rules import MAX_CONFIG_BYTES
from swarm.errors import ModelError, UsageError
from swarm.identity.peer_id import PeerId, parse_peer_id
from swarm.node.lifecycle.paths import IDENTITY_NAME
from swarm.sovereignty.entry import Tier

DAY_S = 86_400
_QUOTES = "\"'“”„«»\u2018\u2019"
TierOption = Annotated[str, typer.Option(help="Who the data sets are shown to: public or consortium.")]
"""For commands that sign a statement; `parse_tier` reads the option."""
CountryOption = Annotated[
    str, typer.Option(metavar="COUNTRY", help="The country whose law applies to its data: a name or an ISO 3166 code.")
]
"""For commands that sign a passport."""


def parse_peer(text: str, option: str) -> PeerId:
    """Parses a peer id.

    Raises:
        UsageError: the text is no peer id.
    """
    try:
        return parse_peer_id(text)
    except ValueError as error:
        raise UsageError(f"{option}: {error}") from None


def parse_name_value(text: str, option: str) -> tuple[str, str]:
    """`NAME=VALUE` as its two halves.

    Raises:
        UsageError: the text has no `=`, or an empty half.
    """
    name, _, value = text.partition("=")
    if not name.strip() or not value.strip():
        raise UsageError(f"{option}: {text!r} is not of the form NAME=VALUE")
    return name.strip(), value.strip()


def parse_voting_peer(text: str, option: str) -> tuple[str, PeerId]:
    """`MEMBER=PEER` or `PEER` as the member ("" if missing) and the peer id.

    Raises:
        UsageError: a half is empty, or the peer id is none.
    """
    member, peer = parse_name_value(text, option) if "=" in text else ("", text)
    return member, parse_peer(peer, option)


def parse_count(text: str, option: str, most: int) -> int:
    """A large number as people write it: 20B, 1.5M, 2e9, 500,000 or 500_000.

    Raises:
        UsageError: the text is no whole number from 1 to `most`.
    """
    plain = re.sub(r"[,_ '](?=\d{3}(?:[,_ ']\d{3})*$)", "", text.strip().lower())
    found = re.fullmatch(r"(\d{1,20}(?:\.\d{1,9}(?=\D))?(?:e\+?\d{1,2})?) ?([kmbgt]?)", plain)
    number = Decimal(found[1]) * 1000 ** " kmbt".index(found[2].replace("g", "b")) if found else 0
    if not 1 <= number <= most or number != int(number):
        raise UsageError(f"{option}: {text!r} is no count from 1 to {most:.0e}: write it as 500000, 1.5M or 20B")
    return int(number)


def require_new_file(path: Path) -> Path:
    """Checks that a path is free, in a folder that exists.

    Raises:
        UsageError: the folder is missing, or the file already exists (it is never overwritten).
    """
    if not path.parent.is_dir():
        raise UsageError(f"folder {path.parent} does not exist")
    if path.exists():
        raise UsageError(f"{path} exists already and is not overwritten")
    return path


def require_existing(path: Path, option: str) -> Path:
    """Checks that a path exists.

    Raises:
        UsageError: it does not exist.
    """
    if not path.exists():
        raise UsageError(f"{option}: {path} does not exist")
    return path


def signing_key_path(state: Path | None, identity: Path | None) -> Path:
    """The key file that signs for a peer: `identity` if given, else the key in its state folder.

    Raises:
        UsageError: neither exists.
    """
    if identity is not None:
        return identity
    if state is None:
        raise UsageError("give --identity, the key file that signs, or a peer's state folder")
    own = state / IDENTITY_NAME
    if not own.exists():
        raise UsageError(
            f"{state} holds no {IDENTITY_NAME}: give --identity, the key file that its peer was started with"
        )
    return own


def parse_choice(text: str, words: Sequence[str], option: str) -> str:
    """Checks that a text is one of a few words.

    Raises:
        UsageError: it is another word.
    """
    if text not in words:
        raise UsageError(f"{option}: {text!r} is none of {', '.join(words)}")
    return text


def parse_tier(text: str) -> Tier:
    """The tier that may see a statement's data sets.

    Raises:
        UsageError: the text is neither "public" nor "consortium".
    """
    return Tier(parse_choice(text, [Tier.PUBLIC.value, Tier.CONSORTIUM.value], "--tier"))


def read_model_config(config: Path | None, adopt: Path | None) -> str:
    """The JSON of `--config`; empty without that option. Raises as `read_compact_json`."""
    if config is not None and adopt is not None:
        raise UsageError("give either --config or --adopt")
    return "" if config is None else read_compact_json(config, "--config")


def read_compact_json(path: Path, option: str) -> str:
    """The JSON in a file without its white space.

    Raises:
        UsageError: `path` does not exist.
        ModelError: the file cannot be read, is too long, or is not JSON.
    """
    text = read_document(require_existing(path, option), MAX_CONFIG_BYTES, ModelError).decode().removesuffix("\n")
    try:
        return msgspec.json.format(text, indent=-1)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ModelError(f"{path}{_line_of_fault(text)} is not JSON: {error}") from None


def _line_of_fault(text: str) -> str:
    """The line of the error: msgspec names only a byte."""
    try:
        json.loads(text)
    except json.JSONDecodeError as error:
        return f", line {error.lineno},"
    except RecursionError:
        return ""
    return ""


def is_typed(context: typer.Context | None, name: str) -> bool:
    """Whether the user has typed a parameter of the running command."""
    source = None if context is None else context.get_parameter_source(name)
    return source is not None and source.name == "COMMANDLINE"


def parse_region(text: str) -> Region:
    """Parses `NAME=COUNTRY,...`. Raises UsageError."""
    name, codes = parse_name_value(text, "--region")
    return Region(name=name, jurisdictions=tuple(code_of(code, "--region") for code in codes.split(",")))


def parse_member_country(text: str, option: str) -> tuple[str, str]:
    """Parses `NAME=COUNTRY`. Raises TapestryError."""
    name, place = parse_name_value(text, option)
    if "=" in place:
        raise UsageError(f"{option}: {text!r} has several `=`: give one NAME=COUNTRY at a time")
    if name[0] in _QUOTES and place[-1] in _QUOTES:  # a shell passes on those of a word processor
        name = name.strip(_QUOTES).strip()
    check_name(f"{option}: the name", name)
    return name, parse_country(place, option)


def parse_country(text: str, option: str = "country") -> str:
    if (code := code_of(text, option)) not in all_codes():
        raise UsageError(f"{option}: {text!r} is no country: type a name or an ISO 3166 code")
    return code
