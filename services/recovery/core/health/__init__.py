"""The rules of the verdict on health; `docs/concepts/health.md` explains them. Pure."""
