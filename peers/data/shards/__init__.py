"""Text as tokens on disk: packed once with `tapestry corpus pack`, then read as fast as memory."""
