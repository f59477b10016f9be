"""Properties of voting, codecs and weights, tested on generated input."""
