"""Tests the documentation: the output of its programs, its links and its commands."""

import fnmatch
import gc
import os
import re
import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as ET

import pytest
import typer.main
from typer.core import TyperGroup

from kvorum import open_sync
from kvorum._programs.cli.app import app
from kvorum.patterns import sync
from tests.support.client import targets as stores
from tests.support.pages import (
    FIRST_PAGES,
    LOCAL_CLUSTER,
    README_DIRECTORY,
    anchors_of,
    blocks_of,
    commands_of,
    programs_of,
)

target = stores.target

ROOT = Path(__file__).parents[1]

PAGES = ["README.md", *sorted(str(page.relative_to(ROOT)) for page in ROOT.glob("docs/**/*.md"))]
ARCHITECTURE = sorted(str(page.relative_to(ROOT)) for page in ROOT.glob("architecture/*.md"))
PROTOCOL = ["proto/patterns.md", "proto/writing-a-client.md"]
PAGES_FOR_DEVELOPERS = [
    *ARCHITECTURE,
    *PROTOCOL,
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "releases/formats.md",
    *(f"{folder}/README.md" for folder in ("releases", "tests", "tools")),
]
CHANGES = ["CHANGELOG.md", "releases/older.md"]
EXAMPLES = sorted(str(page.relative_to(ROOT)) for page in ROOT.glob("examples/*/README.md"))
DEPLOYMENTS = sorted(str(page.relative_to(ROOT)) for page in ROOT.glob("deploy/**/README.md"))


def keeps(line: str, promise: str) -> bool:
    """Whether the comment after a `print` has the printed text, and optionally an explanation."""
    return promise == line or promise.startswith(f"{line}: ")


WITHOUT_PROGRAMS = {
    *("docs/chaos.md", "docs/install.md", "docs/limits.md", "docs/performance.md"),
    *("docs/console.md", "docs/etcd.md", "docs/other-languages.md"),
    *("docs/glossary.md", "docs/faq.md", "docs/changelog.md", "docs/writing-a-client.md"),
    "docs/overlapping-requests.md",  # a rule, whose examples are in the pages of the frameworks
    "docs/jobs-over-http.md",  # tests/e2e/web/test_job_routes.py runs its route
    "docs/node-js.md",  # tests/typescript runs its code
    "docs/django.md",  # tests/e2e/local/test_install.py runs its files
    *(page for page in PAGES if page.startswith(("docs/operations/", "docs/reference/"))),
}
"""Pages that contain only commands or tables."""


def test_the_pages_for_programmers_have_programs() -> None:
    assert {page for page in PAGES if not blocks_of(page)} <= WITHOUT_PROGRAMS


@pytest.mark.slow
def test_the_program_of_the_readme_runs_on_every_kind_of_store(target: str) -> None:
    [example] = blocks_of("README.md")
    [line] = re.findall(r"^    (with .*)", prose_of("README.md"), re.M)
    assert line.replace(LOCAL_CLUSTER, README_DIRECTORY) in example
    program = example.replace(README_DIRECTORY, target)
    output = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60)
    assert output == "{'name': 'Ann'}\n1\n"


@pytest.mark.parametrize(
    "page", ["README.md", pytest.param("docs/index.md", marks=pytest.mark.slow)]
)
def test_the_first_program_runs_as_it_stands(page: str, tmp_path: Path) -> None:
    command = [sys.executable, "-c", *blocks_of(page)]
    outputs = [subprocess.check_output(command, cwd=tmp_path, timeout=60) for _ in range(2)]
    assert [output.split()[-1] for output in outputs] == [b"1", b"2"]


GUIDES = [page for page in PAGES if page not in WITHOUT_PROGRAMS and page not in FIRST_PAGES]


@pytest.mark.slow
@pytest.mark.parametrize("page", GUIDES)
def test_a_guide_begins_with_a_program_that_runs_alone(page: str, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(blocks_of(page)[0])
    variables = {name: value for name, value in os.environ.items() if name != "KVORUM_TARGET"}
    command = [sys.executable, "program.py"]
    subprocess.run(command, cwd=tmp_path, env=variables, check=True, timeout=60)


def test_the_code_in_the_table_of_the_patterns_runs() -> None:
    lines = re.findall(r"\(docs/patterns/\w+\.md\) \| `(.+?)` \|", prose_of("README.md"))
    assert len(lines) == 11
    with open_sync("memory:") as kv:
        for line in lines:
            exec(line, {name: getattr(sync, name) for name in sync.__all__} | {"kv": kv})


NEEDS_A_PROCESS = re.compile(
    r"integrations|environ|logging|signal|__main__|(?<!with )kvorum\.open(_sync)?\("
)
"""Such programs can leave threads, open stores or changed settings behind."""


def marks_of(program: str) -> list[pytest.MarkDecorator]:
    """Importing a web framework takes several times as long as the rest of a program."""
    is_slow = re.search(r"^ *(from|import) (django|fastapi|flask)", program, re.M)
    return [pytest.mark.slow] if is_slow else []


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(program, id=page, marks=marks_of(program))
        for page in [*PAGES, "examples/shop/README.md"]
        for program in programs_of(page)
    ],
)
@pytest.mark.slow
def test_a_program_prints_what_its_comments_say(
    program: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVORUM_TARGET", "memory:")
    if NEEDS_A_PROCESS.search(program):
        subprocess.run([sys.executable, "-W", "error", "-c", program], check=True, timeout=60)
    else:
        exec(program, {"__name__": "__main__"})  # A new process takes much longer.
        gc.collect()  # Unclosed resources cause warnings, which are errors.
    output, errors = capfd.readouterr()
    assert (errors, caplog.messages) == ("", [])
    assert "print(" in program or "assert " in program
    assert broken_promises(program, output) == []


def broken_promises(program: str, output: str) -> list[tuple[str, str]]:
    printed = output.splitlines()
    promises = re.findall(r"print\(.*\)  # (.*)$", program, re.M)
    assert len(promises) == program.count("print(") == len(printed), output
    return [pair for pair in zip(printed, promises, strict=True) if not keeps(*pair)]


def reading_order() -> list[str]:
    navigation = re.findall(r" (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.M)
    return ["README.md", *(f"docs/{page}" for page in navigation)]


def test_the_navigation_has_every_page_once() -> None:
    assert sorted(reading_order()) == PAGES


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_programs_run_in_reading_order_on_one_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Readers keep their store, so no page may be disturbed by the keys of an earlier one."""
    store = str(tmp_path / "store")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVORUM_TARGET", store)
    failures = []
    with open_sync(store):  # Otherwise each program would have to start a node.
        for page in reading_order():
            for program in programs_of(page):
                command = [sys.executable, "-c", program.replace('"memory:"', repr(store))]
                ran = subprocess.run(
                    command, capture_output=True, text=True, timeout=60, check=False
                )
                if ran.returncode or ran.stderr:
                    failures.append(f"{page}: status {ran.returncode}, {ran.stderr}")
                elif broken := broken_promises(program, ran.stdout):
                    failures.append(f"{page}: {broken}")
    assert not failures, "\n".join(failures)


def test_the_quick_start_can_run_again(tmp_path: Path) -> None:
    program = programs_of("docs/quick-start.md")[-1].replace("memory:", str(tmp_path), 2)
    program = program.replace(f'kv = kvorum.open_sync("{tmp_path}")', "")  # It is already open.
    for _ in range(2):
        exec(program, {})


@pytest.mark.slow
def test_the_first_programs_pass_a_type_checker(tmp_path: Path) -> None:
    pytest.importorskip("mypy", reason="`make check` installs mypy, and runs this test")
    programs = ["".join(blocks_of(page)) for page in FIRST_PAGES]
    for number, program in enumerate(programs):
        (tmp_path / f"program_{number}.py").write_text(program)
    command = [sys.executable, "-m", "mypy", *tmp_path.iterdir()]
    checked = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stdout + checked.stderr


def prose_of(page: str) -> str:
    """The page without its fenced blocks."""
    return re.sub(r"^ *```.*?^ *```", "", (ROOT / page).read_text(), flags=re.M | re.S)


@pytest.mark.parametrize("page", [*CHANGES, *PAGES_FOR_DEVELOPERS, *EXAMPLES, *DEPLOYMENTS, *PAGES])
def test_links_lead_somewhere(page: str) -> None:
    links = re.findall(r"\]\((?!\w+://)([^)#]*)#?([^)]*)\)", prose_of(page))
    targets = [(ROOT / page if not path else (ROOT / page).parent / path, at) for path, at in links]
    assert [path for path, _ in targets if not path.exists()] == []
    assert [(path, at) for path, at in targets if at and at not in anchors_of(path)] == []


PATH = re.compile(r"[\w*][\w*.-]*(/[\w*./-]*|\.(py|proto|md|toml|txt|json|ya?ml|sh|svg))")
NOT_IN_THE_REPOSITORY = {
    *("cluster.json", "kvorum.json", "log/", "state/", "report.json", "report.txt"),
    *("states/", "states/1/812", "checkpoints/"),
    *("sharing/owner", "sharing/grpc", "sharing/history-N"),
    *("sharing/helper", "sharing/helper.log"),
    *("dist/", "gunicorn.conf.py", "prometheus.yml", "new/ca.crt"),
    *("node_modules/.bin", "src/generated"),
    *("Access/ChangeAccess", "KV/get", "topology.kubernetes.io/zone"),
    *("Cluster/RestoreNamespace", "cache/1", "cache/3", "3/120"),
}
"""Files that kvorum writes, files of the user, and names that only look like paths."""


@pytest.mark.parametrize("page", [*PAGES_FOR_DEVELOPERS, *PAGES])
def test_the_files_folders_and_tests_that_a_page_names_exist(page: str) -> None:
    """A page may leave out the first folders of a path, and may use `*`."""
    names = set(re.findall(r"`([^`]+)`", prose_of(page))) - NOT_IN_THE_REPOSITORY
    paths = filter(PATH.fullmatch, names)
    assert [path for path in paths if not find(path) and not find(f"{path}/")] == []
    tests = [name for name in names if re.fullmatch(r"test_\w+", name)]
    assert [test for test in tests if test not in all_definitions()] == []


@pytest.mark.parametrize("page", ARCHITECTURE)
def test_the_methods_that_a_page_names_exist(page: str) -> None:
    methods = re.findall(r"`([A-Z]\w+)\.([a-z_]+)`", prose_of(page))
    assert [method for method in methods if not all_definitions().issuperset(method)] == []


def test_the_diagram_and_the_tables_of_the_layers_have_every_package() -> None:
    overview = (ROOT / "architecture/index.md").read_text()
    diagram = (ROOT / "architecture/diagrams/layers.mmd").read_text()
    packages = {
        f"{path.parent.name}/"
        for root in ("client/kvorum", "node/kvorum_node")
        for path in (ROOT / root).glob("*/__init__.py")
    }
    assert set(re.findall(r'[> ](\w+/)[,"]', diagram)) == packages
    assert [package for package in packages if f"`{package}`" not in overview] == []


def find(name: str) -> list[str]:
    """The paths of the repository that end with the name."""
    if "*" not in name:  # Compiling a pattern for each name would be slow.
        ending = f"/{name}"
        return [path for path in all_paths() if path.endswith(ending)]
    return fnmatch.filter(all_paths(), f"*/{name}")


@cache
def all_paths() -> list[str]:
    """Each path begins with a slash, and those of folders also end with one."""
    trees = ("client", "deploy", "docs", "examples", "node", "proto", "releases", "tests", "tools")
    trees += ("architecture",)
    paths = [*ROOT.iterdir(), *(path for tree in trees for path in (ROOT / tree).rglob("*"))]
    # After a move, git leaves the old folder behind if it contains compiled files.
    files = [path.relative_to(ROOT) for path in paths if path.is_file() and path.suffix != ".pyc"]
    folders = {folder for file in files for folder in file.parents}
    return [*(f"/{file}" for file in files), *(f"/{folder}/" for folder in folders)]


@cache
def all_definitions() -> set[str]:
    """The names of all classes, functions and fields, also those of the protocol."""
    paths = find("*.py") + find("*.pyi")
    code = "\n".join((ROOT / path.lstrip("/")).read_text() for path in paths)
    fields = re.findall(r"^    (\w+): .*[^,\n]$", code, re.M)
    return {*re.findall(r"^ *(?:class|def|async def) (\w+)", code, re.M), *fields}


def test_the_picture_of_the_demo_shows_a_run_that_has_passed() -> None:
    picture = ET.parse(ROOT / "docs/demo.svg").getroot()
    text = "".join(picture.itertext()).replace("\N{NO-BREAK SPACE}", " ")
    assert "All checks passed" in text
    assert re.findall(r"url\(.*|\s/\w.*", text) == [], "no fonts to load, and no paths"


def targets_of_make() -> set[str]:
    names = ("Makefile", "tests/checks.mk", "tools/bench/bench.mk")
    text = "".join((ROOT / name).read_text() for name in names)
    return set(re.findall(r"^([\w-]+):", text, re.M))


def test_the_targets_that_the_pages_name_exist() -> None:
    text = "".join((ROOT / page).read_text() for page in (*PAGES_FOR_DEVELOPERS, *EXAMPLES, *PAGES))
    named = set(re.findall(r"(?:`|^ {4,})make ([a-z][\w-]+)", text, re.M))
    assert named
    assert named - targets_of_make() == set()


def test_make_help_or_a_page_for_developers_has_each_target() -> None:
    command = ["make", "--no-print-directory", "help"]
    shown = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert re.fullmatch(r"(\n\w.*\n(  make .*\n)+)+\n.*README.*\n", shown)
    text = shown + "".join((ROOT / page).read_text() for page in PAGES_FOR_DEVELOPERS)
    assert targets_of_make() - set(re.findall(r"\bmake ([\w-]+)", text)) == set()


@cache
def root_command() -> Any:
    return typer.main.get_command(app)


@pytest.mark.parametrize(
    "page", [page for page in (*ARCHITECTURE, *PROTOCOL, *DEPLOYMENTS, *PAGES) if commands_of(page)]
)
def test_the_commands_of_a_page_exist_with_their_options(page: str) -> None:
    commands: dict[str, set[str]] = {}
    for line in commands_of(page):
        [command] = re.findall(
            r"^(?:(?:auth|certs|cluster|flag|member|namespace|queue|role|snapshot|stream|token"
            r"|user) )?"
            r"[a-z-]+",
            line,
        )
        commands.setdefault(command, set()).update(re.findall(r" (--[a-z-]+)", line))
    assert commands
    for command, options in sorted(commands.items()):
        known = root_command()
        for name in command.split():
            assert isinstance(known, TyperGroup), command
            known = known.commands[name]
        offered = {flag for option in known.params for flag in option.opts + option.secondary_opts}
        assert options <= offered | {"--help"}, command
