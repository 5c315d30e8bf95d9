"""When a password expires by its age. Pure.

A server checks this only at a login. It never sets `password_expired` for it, and open sessions go on.
"""

from services.shared.mysql.dialect import Dialect


def seconds_left_sql(dialect: Dialect) -> str:
    """Return the SQL for the time until the password of an account expires: negative if it has, NULL if it never does.

    It reads a row of `mysql.user`, on MariaDB joined with `mysql.global_priv`.
    """
    if dialect.mariadb:
        change_time = "CAST(JSON_VALUE(Priv, '$.password_last_changed') AS SIGNED)"
        own_days = "NULLIF(CAST(JSON_VALUE(Priv, '$.password_lifetime') AS SIGNED), -1)"
    else:  # Other plugins, such as PAM, keep no password in the server.
        change_time = "IF(plugin LIKE '%password', CAST(UNIX_TIMESTAMP(password_last_changed) AS SIGNED), NULL)"
        own_days = "password_lifetime"
    days = f"NULLIF(CAST(COALESCE({own_days}, @@GLOBAL.default_password_lifetime) AS SIGNED), 0)"
    return f"({change_time} + 86400 * {days} - UNIX_TIMESTAMP())"
