"""What must hold before a step enables writes or deletes data. Pure. Begin with `README.md`."""
