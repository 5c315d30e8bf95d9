"""Clients of consensus, discovery, analysis and other nodes."""
