"""Lists the data files in a data folder with their formats, and explains why each other file is left out.

The listing never reaches outside the folder: it refuses links that lead out, and does not enter linked folders. Hidden
folders are entered only if a policy names one. No data is read.

A *card* is a file that describes a data set, such as a README or a licence. An *ending* is a file name's extension.
"""

import errno
import os
import re
import stat
from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePath

from swarm.errors import DataError, UsageError
from swarm.sovereignty.files.formats import MEGATRON_SUFFIX, PACKED_SUFFIXES, TOKENS_SUFFIX, Format, format_of
from swarm.text.decoding import LFS_POINTER, lfs_pointer_size

HIDDEN = "hidden"
NO_DATA_FORMAT = "no known data format"
NO_FILE = "no regular file"
ABOUT_DATA = "a card or metadata"
MEGATRON_PAIR = 'Megatron\'s tokens, which only `tapestry corpus pack` takes, if the policy has the pattern "**/*.bin"'
NO_PARTNER = f"{NO_DATA_FORMAT}: Megatron's tokens need a .bin and an .idx file of the same name"
SCAN = f"{NO_DATA_FORMAT}: if it is a scan, `tesseract FILE NAME pdf` makes a PDF with its text"
STYLE_SHEET = "a style sheet, which only decides what web pages show"
_PARTNER_ENDINGS = {MEGATRON_SUFFIX: ".idx", ".idx": MEGATRON_SUFFIX}
_MAX_NAMED_FILES = 3
"""The number of files that a message names for each cause."""

# The names of data set cards and metadata. Each alternative captures a keyword, which `metadata_keyword` returns.
_METADATA_NAME = re.compile(
    r"""
    (?: (readme) (?:[-_.][a-z]{2}(?:[-_][a-z]{2,4})?)?
      | (licen[cs]e|copying) (?:[-_.](?:data|code|mit|apache|bsd|l?gpl|cc|odc)[-\w.]*?)?
      | ((?-i:NOTICE|AUTHORS|CHANGES|CITATION|CONTRIBUTING|MANIFEST)|changelog|code_of_conduct)
      | (datasheet|data(?:set)?[-_]?card|_success|checksums?|(?:md5|sha\d+)sums?)
    ) (?:\.(?:md|txt|pdf|html|rst|cff|bib|md5|sha\d+))?
    | (dataset_infos?|dataset_dict|dataset-metadata|datapackage|croissant|state|infos?|meta|metadata|manifest
      |tokenizer|tokenizer_config|special_tokens_map) \.json
    | (cache)-[0-9a-f]{16}\w*\.arrow  # `datasets` leaves changed copies of the rows beside a saved data set
    | [0-9a-f]{32}-[-\w]+-(description)\.txt  # Megatron leaves these beside the shards that it has trained on
    | (?:gpt2-)?(merges)\.txt | (?:gpt2-)?(vocab)\.json  # a tokenizer's files
    """,
    re.IGNORECASE | re.VERBOSE,
)
_ENDINGS_BY_ADVICE = {
    "an archive: unpack it": (".zip", ".tar", ".tgz", ".txz", ".tbz2", ".7z", ".rar"),
    "an unknown compression: repack it with gzip, zstd, xz or bzip2": (".lz4", ".lz", ".lzma", ".br", ".snappy", ".z"),
    "an unfinished download": (".part", ".partial", ".incomplete", ".crdownload"),
    "XML: extract its text, that of a Wikipedia dump with wikiextractor": (".xml",),
    "a table in another format: save it as CSV or Parquet": (".orc", ".avro", ".sqlite", ".db"),
    "a document in another format: export it as .docx or .pdf": (".pages", ".one", ".pub", ".xps"),
    SCAN: (".tif", ".tiff"),
    STYLE_SHEET: (".css",),
    "a book or page in another format: convert it to .epub or .pdf": (".mobi", ".azw3", ".djvu", ".mht", ".mhtml"),
    "a mail of Outlook: `msgconvert FILE` saves it as .eml": (".msg",),
    "mail in another format: export it as .eml or .mbox, as `readpst -e` does for Outlook": (".pst", ".ost", ".emlx"),
}
_ADVICE_BY_ENDING = {ending: advice for advice, endings in _ENDINGS_BY_ADVICE.items() for ending in endings}
_NON_TEXT_ENDINGS = frozenset(
    (
        *(".png", ".jpg", ".jpeg", ".gif", ".webp", ".svg", ".tif", ".tiff", ".wav", ".mp3", ".flac", ".ogg", ".mp4"),
        *(".py", ".sh", ".ipynb", ".toml", ".yaml", ".yml", ".lock", ".log", ".key", ".pass", ".safetensors", ".idx"),
        *(".css", ".js", ".woff", ".woff2"),  # saved with web pages
    )
)
"""The endings of files that nobody expects to be trained on."""
_LFS_POINTER_SIZES = range(120, 200)
"""The sizes in bytes that a Git LFS pointer can have. Other files of unknown formats are never opened."""


@dataclass(frozen=True, slots=True)
class LeftOut:
    """A file that is not trained on, or a hidden folder, with the reason."""

    path: Path
    why: str
    data_bytes: int = 0
    """The file's size if its owner might expect it to be trained on, and 0 otherwise."""


def metadata_keyword(name: str) -> str:
    """Return the word that marks a file as a card or as metadata, such as "readme". It is empty for other files."""
    match = _METADATA_NAME.fullmatch(name)
    if match is None:
        return ""
    return match[match.lastindex or 0].lower()


def unknown_format(path: Path, size_bytes: int) -> LeftOut:
    """Explain why a file whose name indicates no known format is left out, with advice where there is any."""
    if metadata_keyword(path.name):
        return LeftOut(path, ABOUT_DATA)

    ending = path.suffix.lower()
    if ending in PACKED_SUFFIXES:
        inner_ending = PurePath(path.stem).suffix.lower()
        examples = f"a.txt{ending}, a.jsonl{ending} or a.mbox{ending}"
        why = f"its name tells no format: if it holds text, rows or mail, name it like {examples}"
        return LeftOut(path, _ADVICE_BY_ENDING.get(inner_ending, why), size_bytes)
    if not ending:
        # Mail programs often store mail without an ending. As plain text, its headers and deleted mails are learnt.
        advice = "add .mbox to its name if it is a mailbox, .eml if it is one mail, or .txt if it is other text"
        return LeftOut(path, f"{NO_DATA_FORMAT}: {advice}", size_bytes)

    data_bytes = 0 if ending in _NON_TEXT_ENDINGS else size_bytes
    return LeftOut(path, _ADVICE_BY_ENDING.get(ending, NO_DATA_FORMAT), data_bytes)


def group_by_cause(left_out: Iterable[LeftOut]) -> dict[str, list[LeftOut]]:
    """Group files by the reason for which they are left out, with the largest group first."""
    groups: dict[str, list[LeftOut]] = {}
    for file in left_out:
        groups.setdefault(file.why, []).append(file)
    return dict(sorted(groups.items(), key=lambda item: -len(item[1])))


def describe_left_out(left_out: Iterable[LeftOut], folder: PurePath | None = None) -> list[str]:
    """Return one short sentence for each reason for leaving files out. `folder` is as in `format_file_count`."""
    sentences: list[str] = []
    for why, files in group_by_cause(left_out).items():
        paths = [file.path for file in files]
        sentences.append(f"leaves out {format_file_count(paths, folder)}: {why}")
    return sentences


def format_file_count(paths: Sequence[PurePath], folder: PurePath | None = None) -> str:
    """Return the number of files with the first few names, such as "2 files (a.txt, notes/a.txt)".

    Files below the data folder, if that is given, are named with their subfolders.
    """
    names = ", ".join(_name_within(folder, path) for path in paths[:_MAX_NAMED_FILES])
    if len(paths) > _MAX_NAMED_FILES:
        names += ", ..."
    noun = "file" if len(paths) == 1 else "files"
    return f"{len(paths):,} {noun} ({names})"


def _name_within(folder: PurePath | None, path: PurePath) -> str:
    if folder is not None and folder in path.parents:
        return path.relative_to(folder).as_posix()
    return path.name


@dataclass(frozen=True, slots=True)
class DataFile:
    """A file in a known format, or in one that a user's own script reads."""

    path: Path
    name: str
    """The path relative to the data folder, with "/" between its parts."""
    format: Format | None
    size_bytes: int
    inode: tuple[int, int]
    """The device and inode numbers, which reveal when two names refer to the same file."""


@dataclass(frozen=True, slots=True)
class Listing:
    """The contents of a data folder, sorted by path."""

    files: tuple[DataFile, ...]
    left_out: tuple[LeftOut, ...]


def list_folder(folder: Path, *, enter_hidden: bool, endings: Container[str] = ()) -> Listing:
    """List everything below a folder.

    Args:
        enter_hidden: Whether to enter folders whose names start with a dot.
        endings: Lower-case endings of files that count as data even if their format is unknown.

    Raises:
        UsageError: The folder does not exist.
        DataError: It is not a folder, a part of it cannot be read, or a link leads out of it.
    """
    if not folder.exists():
        raise UsageError(f"data folder {folder} does not exist")
    if not folder.is_dir():
        raise DataError(f"{folder} is not a folder")

    root = os.path.realpath(folder)
    files: list[DataFile] = []
    left_out: list[LeftOut] = []
    pending = [("", folder)]
    while pending:
        prefix, directory = pending.pop()
        try:
            entries = list(os.scandir(directory))
        except OSError as error:
            raise DataError(f"cannot read {directory}: {error.strerror}") from None

        for entry in entries:
            path = directory / entry.name
            if entry.is_symlink() and not Path(os.path.realpath(path)).is_relative_to(root):
                raise DataError(f"{path} is a link that leads out of the data folder: copy the files, as `cp -rL` does")

            if entry.is_dir(follow_symlinks=False):
                if enter_hidden or not entry.name.startswith("."):
                    pending.append((f"{prefix}{entry.name}/", path))
                else:
                    left_out.append(LeftOut(path, HIDDEN))
                continue

            file = _classify(entry, path, prefix + entry.name, endings)
            if isinstance(file, DataFile):
                files.append(file)
            else:
                left_out.append(file)

    # Sorting by parts gives the same order as sorting the paths, but is several times faster.
    files.sort(key=lambda file: file.path.parts)
    left_out.sort(key=lambda file: file.path.parts)
    return Listing(tuple(files), tuple(left_out))


def _classify(entry: os.DirEntry[str], path: Path, name: str, endings: Container[str]) -> DataFile | LeftOut:
    """Decide whether a directory entry is a data file or is left out."""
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
    file_format = format_of(entry.name)
    is_office_lock_file = entry.name.startswith("~$") and file_format is not None and file_format.is_document
    if entry.name.startswith(".") or is_office_lock_file:
        return LeftOut(path, HIDDEN)

    if file_format is None and path.suffix.lower() not in endings:
        return _explain_unknown_file(path, status.st_size)
    return DataFile(path, name, file_format, status.st_size, (status.st_dev, status.st_ino))


def _explain_unknown_file(path: Path, size_bytes: int) -> LeftOut:
    """Explain why a file of unknown format is left out. A Git LFS pointer counts with the size of its target."""
    target_bytes = None
    if size_bytes in _LFS_POINTER_SIZES:
        with suppress(OSError):  # The file is left out anyway.
            target_bytes = lfs_pointer_size(path.read_bytes())

    left_out = unknown_format(path, target_bytes or size_bytes)
    if target_bytes is not None:
        return LeftOut(path, LFS_POINTER, left_out.data_bytes)
    is_our_index = path.with_suffix(MEGATRON_SUFFIX).name.endswith(TOKENS_SUFFIX)
    if path.suffix.lower() in _PARTNER_ENDINGS and not is_our_index:
        return LeftOut(path, MEGATRON_PAIR if megatron_partner(path) else NO_PARTNER, left_out.data_bytes)
    return left_out


def megatron_partner(path: Path) -> Path | None:
    """Return the .idx file beside a .bin file or the reverse, or None. Endings may also be spelt .IDX or .Idx."""
    ending = _PARTNER_ENDINGS[path.suffix.lower()]
    candidates = (path.with_suffix(spelling) for spelling in (ending, ending.upper(), ending.title()))
    return next(filter(os.path.isfile, candidates), None)
