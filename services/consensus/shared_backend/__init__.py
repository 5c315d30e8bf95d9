"""The adapter of a shared backend: its tables, and the task that exchanges data between them and the core."""
