"""What the promotion of each replica would lead to, and the choice among them. Pure."""
