"""SQL conditions on the hashes of passwords, valid on every server. Pure."""

from typing import Final

from services.shared.mysql.dialect import literal


def _is_set(variable: str, value: str) -> str:
    """Return the condition that a server has a variable, with this value."""
    return (
        "FALSE /*!80000 OR EXISTS (SELECT 1 FROM performance_schema.global_variables"  # noqa: S608
        f" WHERE VARIABLE_NAME = {literal(variable)} AND VARIABLE_VALUE = {literal(value)}) */"
    )


PREFERS_PBKDF2: Final = _is_set("caching_sha2_password_storage_format", "PBKDF2_SHA512")
HAS_SECOND_HASH: Final = (
    "(FALSE /*!80014 OR (User_attributes LIKE '%additional_password%') IS TRUE */"
    " /*M! OR (User, Host) IN (SELECT User, Host FROM mysql.global_priv WHERE JSON_LENGTH(Priv, '$.auth_or') > 1) */)"
)
"""A condition on a row of `mysql.user`."""
HAS_REFUSED_HASH: Final = (
    f"(LEFT(HEX(authentication_string), 6) = HEX(IF({PREFERS_PBKDF2}, '$A$', '$B$')) IS TRUE"
    f" AND ({_is_set('caching_sha2_password_enforce_storage_format', 'ON')}))"
)
"""A condition on a row of `mysql.user`: its password counts as expired, because the server enforces another format."""
