"""Prints the server that a SQLAlchemy engine uses, whenever it changes.

DATABASE_URL=mysql+pymysql://app:PASSWORD@/shop python follow.py CLUSTER NODE:14053...
"""

import os
import sys
import time

from primacy.client import PrimaryFollower
from primacy.client.sqlalchemy import follow_primary
from sqlalchemy import create_engine, text
from sqlalchemy.exc import OperationalError

cluster, *nodes = sys.argv[1:]
follower = PrimaryFollower(cluster, nodes)
engine = create_engine(os.environ["DATABASE_URL"], connect_args={"connect_timeout": 2, "read_timeout": 5})
follow_primary(engine, follower)

current = None
while True:
    try:
        with engine.begin() as connection:
            server = connection.scalar(text("SELECT CONCAT(@@hostname, ':', @@port)"))
        if server != current:
            current = server
            print(f"epoch {follower.primary().epoch}: {server}", flush=True)
    except OperationalError as error:  # A transaction that was open at a failover: repeat it.
        print(error.orig, file=sys.stderr)
    time.sleep(0.1)
