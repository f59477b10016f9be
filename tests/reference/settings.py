"""Generates the pages on charters, policies and build recipes from the structs that decode them."""

from msgspec import inspect as types

from peers.tools.build.recipe import _RecipeFile
from swarm.charter.manifest import Charter
from swarm.sandbox.levels import LEVELS
from swarm.sovereignty.labels import Label
from swarm.sovereignty.policy import Policy, _PolicyFile
from swarm.sovereignty.uses import Privacy, Use
from tests.reference.docstrings import format_docstring, format_enum, read_field_docstrings
from tests.reference.field_types import describe_type, format_literal
from tests.reference.markdown import Blocks, format_paragraph, format_table

_CHARTER_INTRODUCTION = """\
A charter is the signed configuration of a run, which every peer holds as a TOML file. `tapestry found` writes it for
you, and you can change parts of it while you [steer the run](../guides/steering.md). Unknown keys are refused, so a
typing mistake cannot weaken a rule. Signing appends `[[signatures]]` tables to the file.

A default below is the value of a key that the file leaves out. Defaults never change, because old charters must keep
their meaning, so `found` [chooses other values](../guides/models.md) for many of them."""
_POLICY_INTRODUCTION = """\
The file `policy.toml` in a data folder labels each data set and states what it may be used for.
[The guide to data](../guides/data.md) shows how to write one. When a peer refuses a policy or a use of the data, its
message ends in a [reason code](events.md#reason-codes)."""
_RECIPE_INTRODUCTION = """\
A recipe is a TOML file that lists the stages of [a build](../guides/export.md#write-your-own-recipe) in order, and
the checks that their results must pass. Each stage's `data` names data sets of your [policy](policy.md)."""


def list_structs(field_type: types.Type) -> list[types.StructType]:
    """Return the structs that a field can hold, each of which is a table in TOML. A plain key has none."""
    if isinstance(field_type, types.CollectionType):
        return list_structs(field_type.item_type)
    alternatives = field_type.types if isinstance(field_type, types.UnionType) else (field_type,)
    return [alternative for alternative in alternatives if isinstance(alternative, types.StructType)]


def _describe_default(field: types.Field) -> str:
    if field.required:
        return "required"
    if field.default is None:
        return "unset"
    return format_literal(field.default)


def _document_keys(struct: types.StructType, meanings: dict[str, str], prefix: str = "") -> Blocks:
    """Yield the plain keys of a TOML table, and then a section for each table inside it."""
    plain_fields = [field for field in struct.fields if not list_structs(field.type)]
    table_fields = [field for field in struct.fields if list_structs(field.type)]

    rows = []
    for field in plain_fields:
        type_text = describe_type(field.type).removesuffix(" or null")  # TOML has no null
        rows.append((f"`{field.encode_name}`", type_text, _describe_default(field), meanings.get(field.name, "")))
    yield format_table(("key", "type", "default", "meaning"), rows)

    for field in table_fields:
        yield from _document_table(prefix + field.encode_name, field, meanings.get(field.name, ""))


def _document_table(name: str, field: types.Field, meaning: str) -> Blocks:
    """Yield the section of a TOML table. If a tag chooses among several structs, each gets a subsection."""
    is_array_of_tables = isinstance(field.type, types.CollectionType)
    yield f"## `[[{name}]]`" if is_array_of_tables else f"## `[{name}]`"
    if field.required:
        meaning = f"This table is required. {meaning}"
    yield format_paragraph(meaning)

    for struct in list_structs(field.type):
        if struct.tag:
            suffix = " (default)" if isinstance(field.default, struct.cls) else ""
            yield f'### `{struct.tag_field} = "{struct.tag}"`{suffix}'
        yield from format_docstring(struct.cls.__doc__)
        yield from _document_keys(struct, read_field_docstrings(struct.cls), prefix=f"{name}.")


def generate_charter_page() -> Blocks:
    yield "# Charter fields"
    yield _CHARTER_INTRODUCTION
    yield "## Top-level keys"
    yield from _document_keys(types.type_info(Charter), read_field_docstrings(Charter))


def generate_recipe_page() -> Blocks:
    yield "# Build recipe fields"
    yield _RECIPE_INTRODUCTION
    yield "## Top-level keys"
    yield from _document_keys(types.type_info(_RecipeFile), read_field_docstrings(_RecipeFile))


def generate_policy_page() -> Blocks:
    yield "# Policy fields"
    yield _POLICY_INTRODUCTION
    yield "## Top-level keys"
    yield from _document_keys(types.type_info(_PolicyFile), read_field_docstrings(Policy))

    for key, enum in {"label": Label, "uses": Use, "privacy": Privacy}.items():
        yield f"## Values of `{key}`"
        yield from format_docstring(enum.__doc__)
        yield format_enum(enum)

    yield "## Values of `isolation`"
    levels = ", ".join(format_literal(level) for level in LEVELS)
    yield format_paragraph(
        f"From the weakest to the strongest, the levels are {levels}. "
        "[The threat model](../explanations/threat-model.md) describes the sandbox."
    )
