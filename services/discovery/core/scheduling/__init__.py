"""Decides which servers are probed when, and which responses must be parsed."""
