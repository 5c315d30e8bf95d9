"""The verdict on health; `docs/concepts/health.md` explains it. All modules except `monitor.py` are pure."""
