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

    @field_validator("token_file")
    @classmethod
    def _file_has_a_token(cls, path: Path | None) -> Path | None:
        if path is not None:
            try:
                read_secret(path)
            except OSError as error:
                raise ValueError(f"{path} cannot be read: {error.strerror}") from None
        return path

    def token_for(self, endpoint: str) -> str:
        """Return the token for an endpoint; empty if others could read it on the network."""
        if not self.tls_enabled and not is_loopback(endpoint):
            return ""
        return self.token.get_secret_value() or ("" if self.token_file is None else read_secret(self.token_file))
