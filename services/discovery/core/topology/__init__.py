"""Maintains the replication topology of all monitored servers, and the stream and history of its changes."""
