"""Exports the transactions that only one server has. Reads servers and never changes one; see docs/how-to/repair.md."""
