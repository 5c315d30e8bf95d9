"""A real Chromium for tests of the web console: Debian's package, unpacked into the cache like the database servers."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from playwright.async_api import Browser, async_playwright

from lab.packages import PackageSource, Progress
from lab.stores import find_program

_SOURCE: Final = PackageSource("Chromium", "bookworm", ("chromium", "fonts-inter", "fonts-dejavu-core"), "")
"""It runs with the C library of this system, which must be at least as new as that of its own suite."""
_C_LIBRARY: Final = (
    *("ld-linux*", "libc.so*", "libm.so*", "libmvec*", "libpthread*", "libdl.so*", "librt.so*", "libresolv*"),
    *("libnss_*", "libanl*", "libutil*", "libthread_db*"),
)
_UNUSED: Final = (
    *("usr/share/icons", "usr/share/locale", "usr/share/doc", "usr/share/man", "usr/lib/chromium/locales/[!e]*"),
    # Chromium starts its own processes, so it needs the loader of this system, and with that its C library.
    *(f"{folder}/*-linux-gnu/{name}" for folder in ("lib", "usr/lib") for name in _C_LIBRARY),
)
_FONTS: Final = """<?xml version="1.0"?>
<!DOCTYPE fontconfig SYSTEM "urn:fontconfig:fonts.dtd">
<fontconfig>
  <dir>{root}/usr/share/fonts</dir>
  <dir>/usr/share/fonts</dir>
  <cachedir>{root}/fontcache</cachedir>
  <alias binding="same"><family>system-ui</family><prefer><family>Inter</family></prefer></alias>
  <alias binding="same"><family>monospace</family><prefer><family>DejaVu Sans Mono</family></prefer></alias>
</fontconfig>
"""


def find_browser(progress: Progress = lambda line: None) -> Path:
    """Return the folder with Chromium, installed into the cache if need be.

    Raises:
        ServerUnavailable: This machine cannot install it.
    """
    return find_program(_SOURCE, progress, unused=_UNUSED)


@asynccontextmanager
async def chromium() -> AsyncIterator[Browser]:
    """Run a browser.

    Raises:
        ServerUnavailable: This machine cannot install it.
    """
    root = find_browser()
    fonts = root / "fonts.conf"
    fonts.write_text(_FONTS.format(root=root), encoding="utf-8")
    libraries = {str(path.parent) for path in root.glob("**/*-linux-gnu/**/*.so*")}
    environment: dict[str, str | float | bool] = {
        "LD_LIBRARY_PATH": ":".join(sorted(libraries)),
        "FONTCONFIG_FILE": str(fonts),
    }
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(
            executable_path=Path(root / "usr/lib/chromium/chromium"),
            args=["--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--font-render-hinting=none"],
            env=environment,
        )
        try:
            yield browser
        finally:
            await browser.close()
