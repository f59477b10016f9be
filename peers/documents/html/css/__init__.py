"""Works out the style of each element, as far as it decides whether and how its text is seen.

tinycss2 parses the syntax, and lexbor matches the selectors. `sheets.py` turns them into rules, `cascade.py` finds
the declarations that win for an element, and `style.py` computes their effect. Nothing is laid out.
"""
