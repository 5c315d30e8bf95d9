"""primacy itself as real processes: nodes, agents, the command line, and what they send to."""
