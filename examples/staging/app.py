"""A shop. `sell` places orders and logs each committed one; `verify` checks that the orders of a log exist."""

import os
import re
import sys
import time
import uuid

import pymysql


def connect() -> pymysql.Connection:
    return pymysql.connect(
        host=os.environ["DB_HOST"],
        port=int(os.environ["DB_PORT"]),
        user=os.environ["DB_USER"],
        password=os.environ["DB_PASSWORD"],
        database=os.environ["DB_NAME"],
        autocommit=True,
        read_timeout=30,
    )


def sell() -> None:
    while True:
        try:
            with connect() as connection, connection.cursor() as cursor:
                cursor.execute("SELECT @@hostname")
                ((server,),) = cursor.fetchall()
                while True:
                    # A new primary could assign the AUTO_INCREMENT value of a lost row again, and hide the loss.
                    order_id = str(uuid.uuid4())
                    cursor.execute("INSERT INTO orders VALUES (%s, 1)", (order_id,))
                    print(f"order {order_id} committed on {server}")
                    time.sleep(0.02)
        except pymysql.OperationalError as error:  # The order that was being placed may or may not exist.
            print(f"connecting again after {error}")
            time.sleep(0.2)


def verify() -> None:
    committed = set(re.findall(r"order (\S+) committed", sys.stdin.read()))
    if not committed:
        sys.exit("the log has no order")
    with connect() as connection, connection.cursor() as cursor:
        cursor.execute("SELECT id FROM orders")
        lost = committed - {order_id for (order_id,) in cursor.fetchall()}
    if lost:
        sys.exit(f"{len(lost)} of {len(committed)} committed orders are lost")
    print(f"all {len(committed)} committed orders exist")


if __name__ == "__main__":
    {"sell": sell, "verify": verify}[sys.argv[1]]()
