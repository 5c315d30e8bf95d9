"""The invariants of `docs/concepts/safety.md`, one module each. Pure."""
