"""Which settings of the fleet have a meaning."""

import pytest

from services.shared.registry.settings import KNOWN, setting_refusal


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("recoveries", "off"),
        ("brake.recoveries", "0"),
        ("brake.recoveries", "40%"),
        ("brake.period", "10m"),
        ("audit.keep", "365d"),
        ("analysis.reasonable_replication_lag", "1.5s"),
        ("analysis.reasonable_locked_semi_sync", "24h"),
        ("analysis.reduce_analysis_count", "FALSE"),
        ("analysis.recovery_ignore_hostname_filters", '["^backup"]'),
    ],
)
def test_a_setting_with_a_meaning_is_taken(name: str, value: str) -> None:
    assert setting_refusal(name, value) is None


def test_every_setting_has_a_case() -> None:
    (mark,) = test_a_setting_with_a_meaning_is_taken.pytestmark  # type: ignore[attr-defined]
    assert {name for name, _ in mark.args[1]} == set(KNOWN)


@pytest.mark.parametrize(
    ("name", "hint"),
    [
        ("recoverys", "did you mean recoveries"),
        ("automatic_recoveries", "did you mean recoveries"),
        ("brake.recovery", "did you mean brake.recoveries"),
        ("analysis.replication_lag", "did you mean analysis.reasonable_replication_lag"),
        ("team", "known settings: recoveries, brake.recoveries"),
    ],
)
def test_another_name_is_refused_with_the_nearest(name: str, hint: str) -> None:
    refusal = setting_refusal(name, "off")
    assert refusal is not None
    assert refusal.about_name
    assert hint in refusal.reason


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("recoveries", "false"),
        ("brake.recoveries", "-1"),
        ("brake.recoveries", "many"),
        ("audit.keep", "1h"),
        ("brake.recoveries", "101%"),
        ("brake.period", "0s"),
        ("brake.period", "10"),
        ("analysis.reasonable_replication_lag", "0s"),
        ("analysis.reasonable_replication_lag", "10"),
        ("analysis.reasonable_replication_lag", "400d"),
        ("analysis.reduce_analysis_count", "maybe"),
        ("analysis.recovery_ignore_hostname_filters", "backup%"),
        ("analysis.recovery_ignore_hostname_filters", '["("]'),
    ],
)
def test_a_value_without_a_meaning_is_refused(name: str, value: str) -> None:
    refusal = setting_refusal(name, value)
    assert refusal is not None
    assert not refusal.about_name
