"""Generates the pages on charters, policies and build recipes from the structs that decode them."""

from msgspec import inspect as types

from peers.tools.build.recipe import _RecipeFile
from swarm.charter.manifest import Charter
from swarm.sandbox.levels import LEVELS
from swarm.sovereignty.labels import Label
from swarm.sovereignty.policy import Policy, _PolicyFile
from swarm.sovereignty.uses import Privacy, Use
from tests.reference import docstrings
from tests.reference.field_types import described, literal
from tests.reference.markdown import Blocks, grid, paragraph

_CHARTER = """\
A charter is the signed configuration of a run, which every peer holds as a TOML file. `tapestry found` writes it for
you, and you can change parts of it while you [steer the run](../guides/steering.md). Unknown keys are refused, so a
typing mistake cannot weaken a rule. Signing appends `[[signatures]]` tables to the file.

A default below is the value of a key that the file leaves out. Defaults never change, because old charters must keep
their meaning, so `found` [chooses other values](../guides/models.md) for many of them."""
_POLICY = """\
The file `policy.toml` in a data folder labels each data set and states what it may be used for.
[The guide to data](../guides/data.md) shows how to write one. When a peer refuses a policy or a use of the data, its
message ends in a [reason code](events.md#reason-codes)."""
_RECIPE = """\
A recipe is a TOML file that lists the stages of [a build](../guides/builds.md) in order, and the checks that their
results must pass. Each stage's `data` names data sets of your [policy](policy.md)."""


def _structs(kind: types.Type) -> list[types.StructType]:
    """The forms that a field can take as a TOML table; none if it is a plain key."""
    if isinstance(kind, types.CollectionType):
        return _structs(kind.item_type)
    forms = kind.types if isinstance(kind, types.UnionType) else (kind,)
    return [form for form in forms if isinstance(form, types.StructType)]


def _keys(struct: types.StructType, meanings: dict[str, str], prefix: str = "") -> Blocks:
    """The plain keys of a table, and then a section for each table inside it."""
    rows = []
    for field in (field for field in struct.fields if not _structs(field.type)):
        default = "required" if field.required else "unset" if field.default is None else literal(field.default)
        kind = described(field.type).removesuffix(" or null")  # TOML has no null
        rows.append((f"`{field.encode_name}`", kind, default, meanings.get(field.name, "")))
    yield grid(("key", "type", "default", "meaning"), rows)
    for field in (field for field in struct.fields if _structs(field.type)):
        name = prefix + field.encode_name
        yield f"## `[[{name}]]`" if isinstance(field.type, types.CollectionType) else f"## `[{name}]`"
        yield paragraph(("This table is required. " * field.required) + meanings.get(field.name, ""))
        for form in _structs(field.type):
            if form.tag:
                yield f'### `{form.tag_field} = "{form.tag}"`' + " (default)" * isinstance(field.default, form.cls)
            yield from docstrings.prose(form.cls.__doc__)
            yield from _keys(form, docstrings.of_fields(form.cls), f"{name}.")


def charter_page() -> Blocks:
    yield from ("# Charter fields", _CHARTER, "## Top-level keys")
    yield from _keys(types.type_info(Charter), docstrings.of_fields(Charter))


def recipe_page() -> Blocks:
    yield from ("# Build recipe fields", _RECIPE, "## Top-level keys")
    yield from _keys(types.type_info(_RecipeFile), docstrings.of_fields(_RecipeFile))


def policy_page() -> Blocks:
    yield from ("# Policy fields", _POLICY, "## Top-level keys")
    yield from _keys(types.type_info(_PolicyFile), docstrings.of_fields(Policy))
    for key, enum in (("label", Label), ("uses", Use), ("privacy", Privacy)):
        yield f"## Values of `{key}`"
        yield from docstrings.prose(enum.__doc__)
        yield docstrings.values(enum)
    yield "## Values of `isolation`"
    yield paragraph(
        f"From the weakest to the strongest, the levels are {', '.join(map(literal, LEVELS))}. "
        "[The threat model](../explanations/threat-model.md) describes the sandbox."
    )
