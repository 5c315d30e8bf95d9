"""Runs the recoveries that the rules in `core` choose or that operators request, while this node is the Raft leader."""
