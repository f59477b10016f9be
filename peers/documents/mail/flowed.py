"""Joins the lines of plain text with `format=flowed` (RFC 3676), in which a space at the end means a soft break."""

import io

_SIGNATURE_SEPARATOR = "-- "


def unwrap_flowed(text: str, deletes_spaces: bool) -> str:
    """Return the text with each paragraph on one line, and with the quotation marks of that paragraph before it.

    Args:
        text: Lines that end in "\\n".
        deletes_spaces: Whether `delsp=yes` says that the space only marks the break, as within a word of Japanese.
    """
    unwrapped = io.StringIO()
    open_depth: int | None = None  # the quotation depth of the paragraph that the next line may continue
    for index, line in enumerate(text.split("\n")):
        unquoted = line.lstrip(">")
        depth = len(line) - len(unquoted)
        content = unquoted.removeprefix(" ")  # Senders put a space before a line that could be taken for a quotation.
        is_separator = content == _SIGNATURE_SEPARATOR

        if depth != open_depth or is_separator:
            if index > 0:
                unwrapped.write("\n")
            unwrapped.write(">" * depth)
            if depth and content:
                unwrapped.write(" ")
        elif not content:
            # Many senders leave a space at the end of a paragraph, and do not mean to lose the empty line after it.
            unwrapped.write("\n" + ">" * depth)

        is_soft_break = content.endswith(" ") and not is_separator
        unwrapped.write(content[:-1] if is_soft_break and deletes_spaces else content)
        open_depth = depth if is_soft_break else None
    return unwrapped.getvalue()
