"""`tapestry start`, which packs a text, founds a public run, serves it and trains in it."""
