"""Settings of the command line."""

from pathlib import Path

from pydantic import Field, SecretStr, field_validator
from pydantic_settings import SettingsConfigDict

from services.ctl.client_settings import parse_token
from services.shared.runtime.config.settings import ServiceSettings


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
        if value is not None:
            parse_token(value.get_secret_value() if isinstance(value, SecretStr) else value)
        return value
