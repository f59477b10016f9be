"""The reference describes every field of a charter, so each needs a docstring."""

from collections.abc import Iterator

from msgspec import inspect as types

from swarm.charter.manifest import Charter
from tests.reference.docstrings import read_field_docstrings
from tests.reference.settings import list_structs


def undescribed_keys(struct: types.StructType, prefix: str = "") -> Iterator[str]:
    """Yield the plain keys without a docstring, in this table and in all tables inside it."""
    descriptions = read_field_docstrings(struct.cls)
    for field in struct.fields:
        tables = list_structs(field.type)
        if not tables and not descriptions.get(field.name):
            yield prefix + field.name
        for table in tables:
            yield from undescribed_keys(table, f"{prefix}{field.name}.")


def test_every_key_of_a_charter_has_a_description() -> None:
    assert list(undescribed_keys(types.type_info(Charter))) == []
