"""`tapestry exit`: packs everything that a leaving peer takes along into one signed bundle, and checks bundles."""
