"""Pins what programs use of a release, once per release; a test compares it with today's code.

    COMMIT.json      what the release of that commit offered; written by its own code, never edited
    __main__.py      writes such a file: `python -m tests.compat.programs COMMIT`, in a checkout of that very commit
    offered.py       all that is pinned, from the modules below
    names.py         `swarm.__all__`: signatures, members, bases
    fields.py        events, policy files, recipes: their fields
    command_line.py  commands, arguments, options
    printed.py       fields of what commands print with `--json`, and exit codes; `typed.py` runs them on released files
    compare.py       the rules: more is fine, less or different is a break
    corrected.py     breaks that are none, because the release itself gave something wrong

A release that has no such folder yet is pinned from a checkout of it into which `tests/compat/programs` and
`tests/compat/released` were copied.
"""
