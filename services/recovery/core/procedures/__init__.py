"""The procedure of each kind of recovery: a generator that reads downwards, yields steps and gets results. Pure."""
