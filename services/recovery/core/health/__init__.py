"""The rules of the verdict on health; `docs/health.md` explains them. Pure."""
