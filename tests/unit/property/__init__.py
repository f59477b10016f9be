"""Laws of votes, codecs and weights, on generated input."""
