import json

import pytest

from services.ctl.without_rows import without_rows

CUT = "'(removed)"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Duplicate entry 'ann@example.com' for key 'users.mail'", f"Duplicate entry {CUT}"),
        (
            "on table 'shop.users'; Duplicate entry 'O'Neil' for key 'name'",
            f"on table 'shop.users'; Duplicate entry {CUT}",
        ),
        ("""Duplicate entry 'say "hi" \\ key 'x'' for key 'a'""", f"Duplicate entry {CUT}"),
        ("Default database: 'shop'. Query: 'INSERT INTO t VALUES (4111, \n", f"Default database: {CUT}"),
        ("Incorrect integer value:\n'cut off by the serv", f"Incorrect integer value:\n{CUT}"),
        ("Access denied for user 'primacy'@'10.%'", "Access denied for user 'primacy'@'10.%'"),
        ("the cluster's primary, and its replicas' logs", "the cluster's primary, and its replicas' logs"),
    ],
)
def test_values_and_statements_are_removed_and_names_stay(text, expected):
    record = {"error": text, "number": 1062}
    assert json.loads(without_rows(json.dumps(record))) == {"error": expected, "number": 1062}
