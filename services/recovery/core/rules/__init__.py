"""When primacy acts: the rule table, the evidence and gates that it uses, and the advice where it does not act."""
