"""The one catalogue of problems (`catalogue.py`), and the checks that find them. Pure."""
