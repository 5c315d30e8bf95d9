"""Keeps the writer and reader hostgroups of ProxySQL correct, and observes whether applications get through.

`wanted.py` derives the status of each member, `admin.py` reads the tables, and `rows.py` compares the two. `reach.py`
judges ProxySQL's connections to the servers. `router.py` runs these for one ProxySQL.
"""
