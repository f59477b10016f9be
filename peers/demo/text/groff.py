"""Extracts paragraphs of prose from manual pages that are written with groff's man macros.

This is not a typesetter: it leaves out tables, examples, code, conditionals and macro definitions. Pages in the other
dialect, mdoc, give no text, because only a full interpreter could tell its inline macros from words.
"""

import re

_MDOC_SECTION = re.compile(r"^\.Sh ", re.MULTILINE)
_FONT_MACROS = frozenset({"B", "I", "SM", "SB"})
"""Macros that print their arguments with spaces between them."""
_ALTERNATING_FONT_MACROS = frozenset({"BR", "RB", "IR", "RI", "BI", "IB"})
"""Macros that print their arguments without spaces between them."""
_PARAGRAPH_BREAKS = frozenset(
    {"SH", "SS", "PP", "P", "LP", "TP", "TQ", "IP", "HP", "RS", "RE", "sp", "br", "TH", "in", "ti", "Sp"}
)
_SKIPPED_UNTIL = {"TS": "TE", "EX": "EE", "nf": "fi", "Vb": "Ve", "de": ".", "am": ".", "ig": "."}
"""For each macro that opens a block without prose, such as a table or a definition, the macro that closes it."""
_SECTION_HEADINGS = frozenset({"SH", "SS"})
_CONDITIONALS = frozenset({"if", "ie", "el", "while"})

_ARGUMENT = re.compile(r'"((?:[^"]|"")*)"?|(\S+)')
_ESCAPE = re.compile(
    r"""\\(?:
      f(?:\(..|\[[^\]]*\]|.)              # font
    | \*(?:\(..|\[[^\]]*\]|.)             # string register
    | [nkgmMFY](?:\(..|\[[^\]]*\]|.)      # number register, colour, family
    | s(?:[-+]?\d+|\[[^\]]*\]|\([-+]?..)  # size
    | [hvlLDbowxSHRNZ]'[^']*'             # motion, line, drawing, name of a character by number
    | \((?P<two>..)
    | \[(?P<long>[^\]]*)\]
    | (?P<one>.)
    | $
    )""",
    re.VERBOSE,
)
_ONE_CHARACTER_ESCAPES = {"-": "-", "e": "\\", "\\": "\\", "~": " ", " ": " ", "0": " ", "'": "'", "`": "`", ".": "."}

# groff's names for special characters, and then the characters themselves in the same order.
_NAMES = """
    aq dq lq rq oq cq Bq bq Fo Fc fo fc em en hy mi bu co rg tm ha ti rs ga at sh Do sl or ba lB rB lC rC <=
    >= != -> <- mu di +- de sc ss :a :o :u :A :O :U 'e 'E `e `a `u ^e ^a ^i ^o ^u ,c
"""
_CHARACTERS = """
    ' " “ ” ‘ ’ „ ‚ « » ‹ › — – - - • © ® ™ ^ ~ \\ ` @ # $ / | | [ ] { } ≤ ≥ ≠ → ←
    × ÷ ± ° § ß ä ö ü Ä Ö Ü é É è à ù ê â î ô û ç
"""  # noqa: RUF001
_CHARACTER_BY_NAME: dict[str, str] = dict(zip(_NAMES.split(), _CHARACTERS.split(), strict=True))


def paragraphs(page: str) -> list[str]:
    """Return the paragraphs of one manual page, in order. Their white space is not normalised yet."""
    if _MDOC_SECTION.search(page):
        return []

    # Each block collects the lines of one paragraph.
    blocks: list[list[str]] = [[]]
    skip_until: str | None = None
    open_braces = 0
    for line in page.splitlines():
        macro, arguments = _split_macro(line)
        if open_braces:
            open_braces = max(0, open_braces + _brace_balance(line))
        elif skip_until is not None:
            # A heading also ends a table or an example, so that an unclosed one does not swallow the rest of the page.
            ends_at_heading = macro in _SECTION_HEADINGS and skip_until != "."
            if macro == skip_until or ends_at_heading:
                skip_until = None
        elif macro is None:
            if line.strip():
                blocks[-1].append(_to_plain_text(line))
            else:
                blocks.append([])
        elif macro in _CONDITIONALS:
            open_braces = max(0, _brace_balance(arguments))
        elif macro in _SKIPPED_UNTIL:
            blocks.append([])
            skip_until = _SKIPPED_UNTIL[macro]
        elif macro in _FONT_MACROS:
            blocks[-1].append(" ".join(_parse_arguments(arguments)))
        elif macro in _ALTERNATING_FONT_MACROS:
            blocks[-1].append("".join(_parse_arguments(arguments)))
        elif macro in _PARAGRAPH_BREAKS:
            blocks.append([])
    return [" ".join(lines) for lines in blocks if lines]


def _brace_balance(text: str) -> int:
    """Return how many more conditional blocks the text opens than it closes."""
    return text.count(r"\{") - text.count(r"\}")


def _split_macro(line: str) -> tuple[str | None, str]:
    """Return the name of a line's macro and the rest of the line, or None and the whole line if it is plain text."""
    if not line.startswith((".", "'")):
        return None, line

    body = line[1:].lstrip()
    if body.startswith("."):
        return ".", ""
    name = re.match(r"[A-Za-z]+", body)
    if name is None:
        # Treat a comment or an empty request as a macro without any effect.
        return "", ""
    return name.group(), body[name.end() :].strip()


def _parse_arguments(text: str) -> list[str]:
    """Return a macro's arguments as plain text. Inside a quoted argument, two quotes stand for one."""
    arguments: list[str] = []
    for quoted, unquoted in _ARGUMENT.findall(text):
        argument = quoted.replace('""', '"') if quoted else unquoted
        arguments.append(_to_plain_text(argument))
    return arguments


def _to_plain_text(text: str) -> str:
    """Remove a trailing comment, and replace the escape sequences."""
    without_comment = re.split(r'\\["#]', text, maxsplit=1)[0]
    return _ESCAPE.sub(_expand_escape, without_comment)


def _expand_escape(match: re.Match[str]) -> str:
    """Return the character for a match of `_ESCAPE`, or "" if the escape only formats text or is unknown."""
    if match["one"] is not None:
        return _ONE_CHARACTER_ESCAPES.get(match["one"], "")

    name = match["two"] or match["long"] or ""
    if re.fullmatch(r"u[0-9A-F]{4,5}", name):
        return chr(int(name[1:], 16))
    return _CHARACTER_BY_NAME.get(name, "")
