"""Reads the parts of a zip archive, such as a DOCX or an EPUB, within the limit for a file of its size."""

import posixpath
import zipfile
from collections.abc import Iterator, Mapping
from typing import BinaryIO
from urllib.parse import unquote

from lxml import etree  # pyright: ignore[reportAttributeAccessIssue]

from peers.documents.limits import ENCRYPTED, Budget, RefusedError

_OLE_SIGNATURE = b"\xd0\xcf\x11\xe0"
"""Starts Word's old format, and also the container in which Word encrypts a DOCX."""
_CHUNK_BYTES = 2**16
_MIN_TAG_BYTES = 16
"""What a tag is charged at least. Tags take most of a parser's time, however short they are."""
_MAX_LIST_BYTES = 2**22
"""The limit for a list of parts, which is parsed into a tree."""


class Archive:
    """An open zip archive. Everything that is unpacked from it is charged to `budget`."""

    def __init__(self, file: BinaryIO) -> None:
        if file.read(len(_OLE_SIGNATURE)) == _OLE_SIGNATURE:
            raise RefusedError("it is encrypted, or in Word's old format: save it as .docx without a password")
        self.budget = Budget(file)
        self._zip = zipfile.ZipFile(file)
        # Word ignores the case of a part's name, and some programs on Windows write backslashes.
        self._entries = {_normalized(entry.filename): entry for entry in self._zip.infolist()}

    def __contains__(self, name: str) -> bool:
        return _normalized(name) in self._entries

    def chunks(self, name: str) -> Iterator[bytes]:
        """Yield the content of a part in small pieces. Raises KeyError if there is no such part."""
        entry = self._zip.NameToInfo.get(name) or self._entries[_normalized(name)]
        if entry.flag_bits & 1:
            raise RefusedError(ENCRYPTED)
        if entry.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
            raise ValueError("zipfile unpacks other methods without a limit")
        # The stated size may be a lie, but zipfile never returns more than it.
        self.budget.spend(entry.file_size)
        # Unpacking is far quicker than parsing, so a first pass refuses a flood of tags before any is parsed.
        tag_count = sum(chunk.count(b"<") for chunk in self._unpack(entry))
        self.budget.spend(max(0, _MIN_TAG_BYTES * tag_count - entry.file_size))
        yield from self._unpack(entry)

    def _unpack(self, entry: zipfile.ZipInfo) -> Iterator[bytes]:
        with self._zip.open(entry) as part:
            while chunk := part.read(_CHUNK_BYTES):
                yield chunk

    def read(self, name: str) -> bytes:
        """Return the whole content of a part. Raises KeyError if there is no such part."""
        return b"".join(self.chunks(name))

    def listed(self, name: str, tag: str) -> list[Mapping[str, str]]:
        """Return the attributes of each element with this tag in a list of parts, or nothing if the list is missing."""
        if name not in self:
            return []
        data = self.read(name)
        if len(data) > _MAX_LIST_BYTES:
            raise RefusedError(f"its list of parts has more than {_MAX_LIST_BYTES:,} bytes")
        root = etree.fromstring(data.lstrip(), etree.XMLParser(resolve_entities=False))
        return [element.attrib for element in root.iter(f"{{*}}{tag}")]


def resolve_link(folder: str, link: str) -> str:
    """Return the name of the part to which a link in `folder` points."""
    return posixpath.normpath(posixpath.join(folder, unquote(link))).lstrip("/")


def _normalized(name: str) -> str:
    return unquote(name).replace("\\", "/").lstrip("/").lower()
