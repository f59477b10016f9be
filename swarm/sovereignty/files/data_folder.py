"""Lists a data folder: data files with their formats, and files that are left out. Reads no data.

Nothing outside the folder is reached: a link that leads out is refused, and linked folders are not entered. Hidden
folders are entered only if a policy names one.
"""

import errno
import os
import re
import stat
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePath

from swarm.errors import DataError, UsageError
from swarm.sovereignty.files.formats import PACKED_SUFFIXES, Format, format_of
from swarm.text.decoding import LFS_POINTER, lfs_pointer_size

HIDDEN = "hidden"
NO_DATA_FORMAT = "no known data format"
NO_FILE = "no regular file"
ABOUT_DATA = "a card or metadata"
_NAMED = 3
"""Files that a sentence names for each cause."""

_ABOUT_DATA = re.compile(
    r"""
    (?: (readme) (?:[-_.][a-z]{2}(?:[-_][a-z]{2,4})?)?
      | (licen[cs]e|copying) (?:[-_.](?:data|code|mit|apache|bsd|l?gpl|cc|odc)[-\w.]*?)?
      | ((?-i:NOTICE|AUTHORS|CHANGES|CITATION|CONTRIBUTING|MANIFEST)|changelog|code_of_conduct)
      | (datasheet|data(?:set)?[-_]?card|_success|checksums?|(?:md5|sha\d+)sums?)
    ) (?:\.(?:md|txt|pdf|html|rst|cff|bib|md5|sha\d+))?
    | (dataset_infos?|dataset_dict|dataset-metadata|datapackage|croissant|state|infos?|meta|metadata|manifest
      |tokenizer|tokenizer_config|special_tokens_map) \.json
    | (cache)-[0-9a-f]{16}\w*\.arrow  # `datasets` leaves changed copies of the rows beside a saved data set
    """,
    re.IGNORECASE | re.VERBOSE,
)
_WAYS_ON = {
    "an archive: unpack it": (".zip", ".tar", ".tgz", ".txz", ".tbz2", ".7z", ".rar"),
    "an unknown compression: repack it with gzip, zstd, xz or bzip2": (".lz4", ".lz", ".lzma", ".br", ".snappy", ".z"),
    "an unfinished download": (".part", ".partial", ".incomplete", ".crdownload"),
    "XML: extract its text, that of a Wikipedia dump with wikiextractor": (".xml",),
    "a table in another format: save it as CSV or Parquet": (
        ".xlsx",
        ".xls",
        ".ods",
        ".orc",
        ".avro",
        ".sqlite",
        ".db",
    ),
    "a document in another format: save it as .docx or .pdf, as `soffice --convert-to pdf` does": (
        *(".doc", ".docm", ".dotx", ".odt", ".rtf", ".wpd", ".pages", ".ppt", ".pptx", ".odp"),
    ),
    "a book or page in another format: convert it to .epub or .pdf": (".mobi", ".azw3", ".djvu", ".mht", ".mhtml"),
    "mail in another format: export it as .eml or .mbox, as msgconvert and readpst do": (".msg", ".pst", ".emlx"),
}
_WAY_ON = {ending: why for why, endings in _WAYS_ON.items() for ending in endings}
_NO_TEXT = frozenset(
    (
        *(".png", ".jpg", ".jpeg", ".gif", ".webp", ".svg", ".tif", ".tiff", ".wav", ".mp3", ".flac", ".ogg", ".mp4"),
        *(".py", ".sh", ".ipynb", ".toml", ".yaml", ".yml", ".lock", ".log", ".key", ".pass", ".safetensors", ".idx"),
    )
)
"""Endings of files that nobody expects to be trained on."""
_POINTER_BYTES = range(120, 200)
"""The sizes that a pointer of Git LFS can have. Other files of unknown formats stay closed."""


@dataclass(frozen=True, slots=True)
class LeftOut:
    """A file that is not trained on, or a hidden folder."""

    path: Path
    why: str
    data_bytes: int = 0
    """The file's size, if its owner may take it for data that is read; else 0."""


def metadata_keyword(name: str) -> str:
    """The word that marks a file as a card or as metadata, such as "readme"; empty for other files."""
    found = _ABOUT_DATA.fullmatch(name)
    return found[found.lastindex or 0].lower() if found else ""


def unknown_format(path: Path, size_bytes: int) -> LeftOut:
    """A file whose name tells no known format, with a way on where there is one."""
    if metadata_keyword(path.name):
        return LeftOut(path, ABOUT_DATA)
    ending = path.suffix.lower()
    if ending in PACKED_SUFFIXES:
        why = f"its name tells no format: if it holds text or rows, name it like a.txt{ending} or a.jsonl{ending}"
        return LeftOut(path, _WAY_ON.get(PurePath(path.stem).suffix.lower(), why), size_bytes)
    why = _WAY_ON.get(ending, NO_DATA_FORMAT) if ending else f"{NO_DATA_FORMAT}: if it is text, add .txt to its name"
    return LeftOut(path, why, 0 if ending in _NO_TEXT else size_bytes)


def group_by_cause(left_out: Iterable[LeftOut]) -> dict[str, list[LeftOut]]:
    """The files of each cause. Causes with the most files come first."""
    found: dict[str, list[LeftOut]] = {}
    for each in left_out:
        found.setdefault(each.why, []).append(each)
    return dict(sorted(found.items(), key=lambda item: -len(item[1])))


def describe_left_out(left_out: Iterable[LeftOut]) -> list[str]:
    """A short sentence for each cause, however many files there are."""
    return [
        f"leaves out {format_file_count([each.path for each in files])}: {why}"
        for why, files in group_by_cause(left_out).items()
    ]


def format_file_count(paths: Sequence[PurePath]) -> str:
    """The number of files with the first names, such as "2 files (a.txt, b.txt)"."""
    names = ", ".join(path.name for path in paths[:_NAMED]) + (", ..." if len(paths) > _NAMED else "")
    return f"1 file ({names})" if len(paths) == 1 else f"{len(paths):,} files ({names})"


@dataclass(frozen=True, slots=True)
class DataFile:
    """A file of a known format, or of one that a user's own script reads."""

    path: Path
    name: str
    """Path below the folder, with "/" between its parts."""
    format: Format | None
    size_bytes: int
    inode: tuple[int, int]
    """Device and inode, which are the same for two names of one file."""


@dataclass(frozen=True, slots=True)
class Listing:
    files: tuple[DataFile, ...]
    left_out: tuple[LeftOut, ...]


def list_folder(folder: Path, *, enter_hidden: bool, endings: Container[str] = ()) -> Listing:
    """Everything below a folder, sorted by path. Files with `endings`, in lower case, are data in any format.

    Raises:
        UsageError: the folder does not exist.
        DataError: it is no folder, a part of it cannot be read, or a link leads out of it.
    """
    if not folder.exists():
        raise UsageError(f"data folder {folder} does not exist")
    if not folder.is_dir():
        raise DataError(f"{folder} is not a folder")
    root = os.path.realpath(folder)
    files: list[DataFile] = []
    left_out: list[LeftOut] = []
    waiting = [("", folder)]
    while waiting:
        above, place = waiting.pop()
        try:
            entries = list(os.scandir(place))
        except OSError as error:
            raise DataError(f"cannot read {place}: {error.strerror}") from None
        for entry in entries:
            path = place / entry.name
            if entry.is_symlink() and not Path(os.path.realpath(path)).is_relative_to(root):
                raise DataError(f"{path} is a link that leads out of the data folder: copy the files, as `cp -rL` does")
            if entry.is_dir(follow_symlinks=False):
                if enter_hidden or not entry.name.startswith("."):
                    waiting.append((f"{above}{entry.name}/", path))
                else:
                    left_out.append(LeftOut(path, HIDDEN))
            elif isinstance(found := _look_at(entry, path, above + entry.name, endings), DataFile):
                files.append(found)
            else:
                left_out.append(found)
    files.sort(key=lambda file: file.path.parts)  # the order of paths, several times faster
    left_out.sort(key=lambda each: each.path.parts)
    return Listing(tuple(files), tuple(left_out))


def _look_at(entry: os.DirEntry[str], path: Path, name: str, endings: Container[str]) -> DataFile | LeftOut:
    try:
        status = entry.stat()
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ELOOP):
            return LeftOut(path, "a link to nothing")
        raise DataError(f"cannot read {path}: {error.strerror}") from None
    if stat.S_ISDIR(status.st_mode):
        return LeftOut(path, "a linked folder")
    if not stat.S_ISREG(status.st_mode):
        return LeftOut(path, NO_FILE)
    if entry.name.startswith(".") or (entry.name.startswith("~$") and path.suffix == ".docx"):  # Word's lock file
        return LeftOut(path, HIDDEN)
    form = format_of(entry.name)
    if form is None and path.suffix.lower() not in endings:
        try:
            pointed = lfs_pointer_size(path.read_bytes()) if status.st_size in _POINTER_BYTES else None
        except OSError:
            pointed = None  # the file is left out anyway
        left_out = unknown_format(path, pointed or status.st_size)
        return left_out if pointed is None else LeftOut(path, LFS_POINTER, left_out.data_bytes)
    return DataFile(path, name, form, status.st_size, (status.st_dev, status.st_ino))
