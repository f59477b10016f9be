"""Sample contents of data files."""

POINTER = b"version https://git-lfs.github.com/spec/v1\noid sha256:" + b"7" * 64 + b"\nsize 4096000\n"
ARTICLES = (
    '<doc id="1" url="https://example.org/1" title="Ferry">\nFerry\n\nRopes &amp; winches.\nA second line.\n\n</doc>\n'
    '<doc id="2" url="https://example.org/2" title="Ferries">\nFerries\n\n\n\n</doc>\n'
    '<doc id="3" url="https://example.org/3" title="Tide">\nTide\n\nIt turns.\n\n</doc>\n'
)
