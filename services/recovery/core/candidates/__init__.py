"""Ranks the replicas of a primary, and chooses the one to promote. Pure."""
