"""The invariants of `docs/safety.md`, one module each. Pure."""
