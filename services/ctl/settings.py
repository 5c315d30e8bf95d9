"""Settings of the command line."""

from __future__ import annotations

from pathlib import Path

from pydantic import Field, SecretStr, field_validator
from pydantic_settings import SettingsConfigDict

from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.config.values import is_loopback, read_secret


class CtlSettings(ServiceSettings):
    """Settings of the command line: the common ones, with the prefix `PRIMACY_CTL_`."""

    model_config = SettingsConfigDict(frozen=True, extra="forbid", env_prefix="PRIMACY_CTL_")

    token: SecretStr = Field(default=SecretStr(""), repr=False)
    """Bearer token to call with, from `primacy access token create`."""
    token_file: Path | None = None
    """File with it, instead."""

    @field_validator("token", "token_file")
    @classmethod
    def _check_token(cls, value: SecretStr | Path | None) -> SecretStr | Path | None:
        try:
            token = _read_token(value)
        except OSError as error:
            raise ValueError(f"{value} cannot be read: {error.strerror}") from None
        if not token.isascii() or not token.isprintable():
            raise ValueError("has more than a token, such as a second line")
        return value

    def token_for(self, endpoint: str) -> str:
        """Return the token for an endpoint; empty if others could read it on the network."""
        if not self.tls_enabled and not is_loopback(endpoint):
            return ""
        return _read_token(self.token) or _read_token(self.token_file)


def _read_token(source: SecretStr | Path | None) -> str:
    if isinstance(source, SecretStr):  # A variable that was filled from a file has its mark and its line break.
        return source.get_secret_value().removeprefix("\ufeff").strip()
    return "" if source is None else read_secret(source).strip()
