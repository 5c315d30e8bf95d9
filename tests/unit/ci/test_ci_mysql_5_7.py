"""A renamed test does not leave the selection for MySQL 5.7 unnoticed."""

from tests.ci.mysql_5_7 import KNOWN_FAULTS, ROOT, SELECTION


def test_each_selected_test_exists_and_each_known_fault_is_selected() -> None:
    selected = [(file, name.partition("[")[0]) for file, names in SELECTION.items() for name in names]
    assert [(file, name) for file, name in selected if f"def {name}(" not in (ROOT / file).read_text()] == []
    assert KNOWN_FAULTS.keys() <= {name for _, name in selected}
