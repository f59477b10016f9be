"""Provides real text for the demo's run, the *pilot*: fetches it, cleans it, and writes a folder for each region.

Start at `corpus.prepare`. The modules `debian` and `plone` download text, and `folder` reads a user's own. `groff` and
`markup` extract paragraphs from manual pages and HTML, `cleaning` selects among them, and `store` keeps the result on
disk. `regions` lists each region's languages.
"""
