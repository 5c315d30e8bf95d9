"""The generated pages are up to date, links lead somewhere, and the package has the pages that code names."""

import re
from pathlib import Path

import pytest
import yaml

from docs.reference.accounts import GRANTING_FILES, with_current_grants
from docs.reference.benchmarks import README, with_current_figures
from docs.reference.decision import ROLES_PAGE, with_current_decision
from docs.reference.generate import HERE, PAGES
from docs.reference.pages import ROOT, WRITTEN_PAGES

WRITTEN = [ROOT / "README.md", *WRITTEN_PAGES]


@pytest.mark.parametrize("name", PAGES)
def test_page_is_what_the_code_says(name: str) -> None:
    assert (HERE / name).read_text(encoding="utf-8") == PAGES[name](), "run `make docs`"


def test_every_file_grants_the_privileges_that_preflight_checks(tmp_path) -> None:
    for path in GRANTING_FILES:
        assert with_current_grants(path) == path.read_text(encoding="utf-8"), f"{path.name}: run `make docs`"
    for name, privilege in (("mysql.sql", "SYSTEM_USER"), ("mariadb.sql", "SLAVE MONITOR")):
        (tmp_path / name).write_text("GRANT SELECT ON *.* TO primacy@'%';", encoding="utf-8")
        assert privilege in with_current_grants(tmp_path / name)


def test_page_about_roles_has_the_tables_of_the_decision() -> None:
    page = ROLES_PAGE.read_text(encoding="utf-8")
    assert with_current_decision(page) == page, "run `make docs`"
    assert page.index("| dead primary |") < page.index("| reinstalled primary |")


def test_readme_has_the_measured_figures() -> None:
    readme = README.read_text(encoding="utf-8")
    assert with_current_figures(readme) == readme, "run `make docs`"
    assert "| Galera |" in readme


def anchors_of(page: Path) -> set[str]:
    """Return the anchors of a page's headings, as GitHub makes them."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize(
    "page", [*WRITTEN, ROOT / "CONTRIBUTING.md", ROOT / "RELEASING.md"], ids=lambda page: page.name
)
def test_links_lead_somewhere(page: Path) -> None:
    for target, anchor in re.findall(r"\]\(([^)#: ]*)(?:#([^)]*))?\)", page.read_text(encoding="utf-8")):
        linked = (page.parent / target).resolve() if target else page
        assert linked.exists(), target
        if anchor:
            assert anchor in anchors_of(linked), f"{target}#{anchor}"


@pytest.mark.parametrize("page", WRITTEN, ids=lambda page: page.name)
def test_no_page_links_to_itself(page: Path) -> None:
    assert f"]({page.name})" not in page.read_text(encoding="utf-8")


@pytest.mark.parametrize("page", WRITTEN[1:], ids=lambda page: page.name)
def test_pages_begin_with_their_purpose(page: Path) -> None:
    assert re.match(r"# .+\n\nThis page (explains|lists|shows)", page.read_text(encoding="utf-8"))


def pages_named_in(*directories: str) -> set[tuple[str, str]]:
    """Return each page that the code in these directories names, with its anchor; empty = none."""
    files = (file for directory in directories for file in (ROOT / directory).rglob("*"))
    sources = (file for file in files if file.suffix in (".py", ".js", ".lua", ".proto", ".service", ".yaml"))
    pattern = re.compile(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?")
    return {page for source in sources for page in pattern.findall(source.read_text(encoding="utf-8"))}


def test_pages_and_anchors_that_code_names_exist() -> None:
    for page, anchor in pages_named_in("services", "protos/primacy", "deploy", "compose", "benchmarks"):
        assert (ROOT / page).exists(), page
        assert not anchor or anchor in anchors_of(ROOT / page), f"{page}#{anchor}"


def test_package_contains_the_pages_that_messages_name() -> None:
    installed: set[Path] = set()
    for entry in yaml.safe_load((ROOT / "deploy/linux/nfpm.yaml").read_text(encoding="utf-8"))["contents"]:
        source = entry.get("src", "")
        if source.startswith("docs/"):
            assert entry["dst"].startswith(f"/usr/share/doc/primacy/{source.partition('*')[0]}")
            installed |= set(ROOT.glob(f"{source}/*" if entry.get("type") == "tree" else source))
    named = {ROOT / page for page, _ in pages_named_in("services", "deploy/systemd")}
    assert ROOT / "docs/how-to/repair.md" in named
    assert named - installed == set()
