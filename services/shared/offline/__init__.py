"""Files with a topology, for analysis and dry runs without servers."""
