"""Real text for the pilot: fetched, cleaned, and laid out in a folder for each region.

Call `corpus.prepare`. `debian` and `plone` fetch text, and `folder` reads a user's own. `groff` and `markup` read
formats. `text` selects paragraphs, `store` keeps the result on disk, and `regions` lists each region's languages.
"""
