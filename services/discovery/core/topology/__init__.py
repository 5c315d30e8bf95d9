"""The current topology, and its changes."""
