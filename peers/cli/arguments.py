"""Parses and checks the values of command-line options that several commands share.

A wrong value raises a `UsageError` that quotes it. The parameter `option` is the option's name for that message.
"""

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
_THOUSANDS_SEPARATOR = re.compile(r"[,_ '](?=\d{3}(?:[,_ ']\d{3})*$)")
_NUMBER_AND_SUFFIX = re.compile(r"(\d{1,20}(?:\.\d{1,9}(?=\D))?(?:e\+?\d{1,2})?) ?([kmbgt]?)")
_SUFFIX_FACTORS = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9, "g": 10**9, "t": 10**12}

TierOption = Annotated[str, typer.Option(description="Who the data sets are shown to: public or consortium.")]
"""An option of the commands that sign a statement. `parse_tier` parses it."""
CountryOption = Annotated[
    str,
    typer.Option(
        metavar="COUNTRY", description="The country whose law applies to its data: a name or an ISO 3166 code."
    ),
]
"""An option of the commands that sign a passport."""


def parse_peer(text: str, option: str) -> PeerId:
    """Parse a peer id."""
    try:
        return parse_peer_id(text)
    except ValueError as error:
        raise UsageError(f"{option}: {error}") from None


def parse_name_value(text: str, option: str) -> tuple[str, str]:
    """Split `NAME=VALUE` into its two halves, neither of which may be empty."""
    name, _, value = text.partition("=")
    if not name.strip() or not value.strip():
        raise UsageError(f"{option}: {text!r} is not of the form NAME=VALUE")
    return name.strip(), value.strip()


def parse_voting_peer(text: str, option: str) -> tuple[str, PeerId]:
    """Parse `MEMBER=PEER` or `PEER` into the member's name, which is empty if it is missing, and the peer id."""
    if "=" not in text:
        return "", parse_peer(text, option)
    member, peer = parse_name_value(text, option)
    return member, parse_peer(peer, option)


def parse_count(text: str, option: str, maximum: int) -> int:
    """Parse a whole number from 1 to `maximum` as people write it: 20B, 1.5M, 2e9, 500,000 or 500_000."""
    without_separators = _THOUSANDS_SEPARATOR.sub("", text.strip().lower())
    match = _NUMBER_AND_SUFFIX.fullmatch(without_separators)
    number = Decimal(match[1]) * _SUFFIX_FACTORS[match[2]] if match else 0
    if not 1 <= number <= maximum or number != int(number):
        raise UsageError(f"{option}: {text!r} is no count from 1 to {maximum:.0e}: write it as 500000, 1.5M or 20B")
    return int(number)


def require_new_file(path: Path) -> Path:
    """Return `path` after checking that its folder exists and that writing it would overwrite nothing."""
    if not path.parent.is_dir():
        raise UsageError(f"folder {path.parent} does not exist")
    if path.exists():
        raise UsageError(f"{path} exists already and is not overwritten")
    return path


def require_existing(path: Path, option: str) -> Path:
    """Return `path` after checking that it exists."""
    if not path.exists():
        raise UsageError(f"{option}: {path} does not exist")
    return path


def signing_key_path(state: Path | None, identity: Path | None) -> Path:
    """Return the key file that signs for a peer: `identity` if it is given, or else the key in the state folder."""
    if identity is not None:
        return identity
    if state is None:
        raise UsageError("give --identity, the key file that signs, or a peer's state folder")

    key_file = state / IDENTITY_NAME
    if not key_file.exists():
        raise UsageError(
            f"{state} holds no {IDENTITY_NAME}: give --identity, the key file that its peer was started with"
        )
    return key_file


def parse_choice(text: str, choices: Sequence[str], option: str) -> str:
    """Return `text` after checking that it is one of `choices`."""
    if text not in choices:
        raise UsageError(f"{option}: {text!r} is none of {', '.join(choices)}")
    return text


def parse_tier(text: str) -> Tier:
    """Parse `--tier`, which says who may see a statement's data sets: "public" or "consortium"."""
    return Tier(parse_choice(text, [Tier.PUBLIC.value, Tier.CONSORTIUM.value], "--tier"))


def read_model_config(config: Path | None, adopt: Path | None) -> str:
    """Return the compact JSON of the file that `--config` names, or an empty string without that option."""
    if config is None:
        return ""
    if adopt is not None:
        raise UsageError("give either --config or --adopt")
    return read_compact_json(config, "--config")


def read_compact_json(path: Path, option: str) -> str:
    """Return the JSON in a file without its white space.

    Raises:
        UsageError: `path` does not exist.
        ModelError: The file cannot be read, is too long, or is not JSON.
    """
    content = read_document(require_existing(path, option), MAX_CONFIG_BYTES, ModelError)
    text = content.decode().removesuffix("\n")
    try:
        return msgspec.json.format(text, indent=-1)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ModelError(f"{path}{_format_error_line(text)} is not JSON: {error}") from None


def _format_error_line(text: str) -> str:
    """Return ", line N," for the syntax error in a JSON text, because msgspec reports only a byte offset."""
    try:
        json.loads(text)
    except json.JSONDecodeError as error:
        return f", line {error.lineno},"
    except RecursionError:
        return ""
    return ""


def is_typed(context: typer.Context | None, name: str) -> bool:
    """Return whether the user gave this parameter on the command line, as opposed to leaving it at its default."""
    source = None if context is None else context.get_parameter_source(name)
    return source is not None and source.name == "COMMANDLINE"


def parse_region(text: str) -> Region:
    """Parse `NAME=COUNTRY,...`."""
    name, countries = parse_name_value(text, "--region")
    return Region(name=name, jurisdictions=tuple(code_of(country, "--region") for country in countries.split(",")))


def parse_member_country(text: str, option: str) -> tuple[str, str]:
    """Parse `NAME=COUNTRY` into a member's name and an ISO 3166 code.

    Raises:
        TapestryError: The form, the name or the country is invalid.
    """
    name, country = parse_name_value(text, option)
    if "=" in country:
        raise UsageError(f"{option}: {text!r} has several `=`: give one NAME=COUNTRY at a time")
    # A shell does not remove the curly quotes of text that was pasted from a word processor.
    if name[0] in _QUOTES and country[-1] in _QUOTES:
        name = name.strip(_QUOTES).strip()
    check_name(f"{option}: the name", name)
    return name, parse_country(country, option)


def parse_country(text: str, option: str = "country") -> str:
    """Parse a country's name or code into its ISO 3166 code."""
    code = code_of(text, option)
    if code not in all_codes():
        raise UsageError(f"{option}: {text!r} is no country: type a name or an ISO 3166 code")
    return code
