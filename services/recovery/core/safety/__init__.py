"""The safety checks of recoveries, such as a single writer and no avoidable loss; see `docs/reference/safety.md`."""
