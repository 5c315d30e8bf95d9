"""The rule table: what primacy does with each member of a cluster, and when."""
