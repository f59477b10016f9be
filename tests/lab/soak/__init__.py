"""Real peers that join and die for minutes, watched for divergence and growth: `make soak`."""
