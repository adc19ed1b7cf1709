"""Tests the wheel as users install it: outside the checkout, and without constraints.txt.

The tests share one environment, to which they add extras. They therefore depend on their order.
"""

import os
import re
import shlex
import subprocess
import sys
import venv
from functools import partial
from pathlib import Path

import httpx
import pytest

from tests.support.page_commands import assert_in_order, commands_below, run_commands
from tests.support.pages import programs_of
from tests.support.web.django_project import follow_the_manual, new_project

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

ROOT = Path(__file__).parents[3]
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")

IMPORT = """
import sys, time
began = time.perf_counter()
import kvorum
print(f"import kvorum took {time.perf_counter() - began:.3f} s")
print([name for name in ("grpc", "rocksdict", "kvorum_node") if name in sys.modules])
"""

MEMORY = """
import asyncio, kvorum
async def main():
    async with kvorum.open("memory:") as kv:
        await kv.put("greeting", {"hello": "world"})
        print((await kv.get("greeting")).value)
asyncio.run(main())
"""

DIRECTORY = """
import kvorum
try:
    kvorum.open_sync("./data")
except kvorum.StorageError as error:
    print(error)
"""

MESSAGEPACK = """
import kvorum
with kvorum.open_sync("memory:") as kv:
    try:
        kv.put("key", {"a": 1}, type="msgpack")
        print(kv.get("key", type="bytes").value)
    except kvorum.InvalidArgument as error:
        print(error)
"""


def run(*command: str | Path, cwd: Path) -> str:
    """Run a command that must succeed, and return its output.

    The command does not get environment variables that refer to this checkout.
    """
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("PYTHON", "KVORUM", "VIRTUAL_ENV"))
    }
    ran = subprocess.run(
        [str(part) for part in command],
        cwd=cwd,
        env=environment,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


def pip_install(environment: Path, *what: str | Path, cwd: Path) -> None:
    install = ("--python", environment / "bin/python", "install", "--quiet", "--no-compile")
    run(*PIP, *install, *what, cwd=cwd)


def install_wheel(environment: Path, extra: str, *others: str) -> None:
    [wheel] = environment.parent.glob("kvorum-*.whl")
    pip_install(environment, f"{wheel}[{extra}]", *others, cwd=environment)


@pytest.fixture(scope="module")
def client_alone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An environment with the wheel, but without the extra `node`."""
    directory = tmp_path_factory.mktemp("install")
    run(*PIP, "wheel", "--quiet", "--no-deps", "--wheel-dir", directory, ROOT, cwd=directory)
    [wheel] = directory.glob("kvorum-*.whl")
    environment = directory / "venv"
    venv.create(environment)
    pip_install(environment, wheel, cwd=directory)
    return environment


def test_importing_the_client_brings_neither_grpc_nor_rocksdb(
    client_alone: Path, tmp_path: Path
) -> None:
    said, modules = run(client_alone / "bin/python", "-c", IMPORT, cwd=tmp_path).splitlines()
    print(said)
    assert modules == "[]"


def test_the_client_alone_has_a_store_in_memory(client_alone: Path, tmp_path: Path) -> None:
    assert run(client_alone / "bin/python", "-c", MEMORY, cwd=tmp_path) == "{'hello': 'world'}\n"


PATTERN_PAGES = sorted(str(page.relative_to(ROOT)) for page in ROOT.glob("docs/patterns/*.md"))
NEEDED_PACKAGES = {
    "from fastapi import": "fastapi",
    "@dataclass": "pydantic",
    "from django": "django",
}


@pytest.mark.parametrize("page", ["README.md", *PATTERN_PAGES])
def test_the_client_alone_runs_every_pattern(client_alone: Path, tmp_path: Path, page: str) -> None:
    for program in programs_of(page):
        for code, package in NEEDED_PACKAGES.items():
            # Only programs in this directory find the package.
            if code in program and not (tmp_path / package).exists():
                pip_install(client_alone, "--target", tmp_path, package, cwd=tmp_path)
        assert run(client_alone / "bin/python", "-W", "error", "-c", program, cwd=tmp_path)


def test_a_directory_needs_the_extra_and_says_so(client_alone: Path, tmp_path: Path) -> None:
    said = run(client_alone / "bin/python", "-c", DIRECTORY, cwd=tmp_path)
    assert "pip install '.[node]'" in said
    assert not (tmp_path / "data").exists()


def test_a_node_needs_the_extra_and_says_so(client_alone: Path, tmp_path: Path) -> None:
    command = [
        str(client_alone / "bin/kvorum"),
        *("node", "n1", "--data-dir", "data"),
        *("--listen", "127.0.0.1:1", "--cluster", "n1=127.0.0.1:1"),
    ]
    ran = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
    )
    assert ran.returncode == 2
    assert "pip install '.[node]'" in ran.stderr


def test_the_console_needs_its_extra_and_then_has_its_templates_and_files(
    client_alone: Path, tmp_path: Path
) -> None:
    command = [client_alone / "bin/kvorum", "console", "-t", "memory:", "--port=0", "--no-browser"]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (ran.returncode, "pip install '.[console]'" in ran.stderr) == (1, True)
    install_wheel(client_alone, "console")
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as console:
        try:
            url = httpx.URL(console.stdout.readline().strip())
            with httpx.Client(follow_redirects=True, trust_env=False) as client:
                for address in (url, url.join("/keys"), url.join("/static/console.css")):
                    client.get(address).raise_for_status()
        finally:
            console.kill()


def test_the_command_line_tells_its_version(client_alone: Path, tmp_path: Path) -> None:
    said = run(client_alone / "bin/kvorum", "--version", cwd=tmp_path)
    version = run(
        client_alone / "bin/python", "-c", "import kvorum; print(kvorum.__version__)", cwd=tmp_path
    )
    assert version.strip()
    assert version.strip() in said


@pytest.fixture(scope="module")
def with_node(client_alone: Path) -> Path:
    """The same environment, after the wheel was installed with the extra `node`."""
    install_wheel(client_alone, "node")
    return client_alone


@pytest.mark.parametrize("page", ["README.md", "docs/quick-start.md"])
def test_the_first_programs_run_in_memory_and_in_a_directory(
    with_node: Path, tmp_path: Path, page: str
) -> None:
    for number, program in enumerate(programs_of(page)):
        (directory := tmp_path / str(number)).mkdir()
        python = partial(run, with_node / "bin/python", "-W", "error", "-c", cwd=directory)
        assert python(program) == python(program.replace('"memory:"', '"./other"', 2)) != ""
    assert list(tmp_path.glob("*/other/kvorum.json"))


@pytest.mark.cluster
def test_the_commands_of_the_readme(with_node: Path, tmp_path: Path) -> None:
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")
    commands = commands_below("On your machine", "README.md")
    output = run_commands(commands, tmp_path, with_node)
    assert_in_order(output, "started n1, n2, n3", "killed n", '"hello"', "stopped, data removed")


@pytest.mark.cluster
def test_the_commands_of_the_quick_start(with_node: Path, tmp_path: Path) -> None:
    commands = commands_below("A cluster on your machine", "docs/quick-start.md")
    commands += commands_below("Failover and new members", "docs/quick-start.md")
    watch = "    kvorum watch --since 0 "
    assert watch in commands
    # It would run until Ctrl-C.
    commands = "".join(
        line for line in commands.splitlines(keepends=True) if not line.startswith(watch)
    )
    output = run_commands(commands, tmp_path, with_node)
    assert output.count('"hello"') == 2
    assert_in_order(output, "started n1, n2, n3", "killed n", "removed n1", "stopped, data removed")


async def test_the_django_project_of_the_manual(with_node: Path, tmp_path: Path) -> None:
    install_wheel(with_node, "django-tasks", "gunicorn")
    await follow_the_manual(new_project(tmp_path, with_node / "bin/python"))


# The other tests replace the wheel with installations from the checkout.


def test_an_error_about_a_missing_extra_names_a_command_that_installs_it(
    client_alone: Path, tmp_path: Path
) -> None:
    """kvorum is not on a package index, so the command has to name a source."""
    python = client_alone / "bin/python"
    run(*PIP, "--python", python, "uninstall", "--yes", "msgpack", cwd=tmp_path)  # of the console
    said = run(python, "-c", MESSAGEPACK, cwd=tmp_path)
    [requirement] = re.findall(r"pip install '(\S+)' in a checkout", said)
    pip_install(client_alone, requirement, cwd=ROOT)
    assert run(python, "-c", MESSAGEPACK, cwd=tmp_path) == "b'\\x81\\xa1a\\x01'\n"


def test_the_documented_commands_install_a_store_with_a_disk(
    client_alone: Path, tmp_path: Path
) -> None:
    if not (ROOT / ".git").exists():
        pytest.skip("this is no git checkout: nothing can be installed from its git URL")
    python = client_alone / "bin/python"
    run(*PIP, "--python", python, "uninstall", "--yes", "kvorum", "rocksdict", cwd=tmp_path)
    pages = "".join((ROOT / page).read_text() for page in ("README.md", "docs/install.md"))
    commands = dict.fromkeys(re.findall(r"^    pip install (.+)$", pages, re.M))
    assert len(commands) == 3
    for command in commands:
        # Older versions of pip only accept file URLs with a host.
        words = shlex.split(command.replace("URL", f"file://localhost{ROOT}"))
        pip_install(client_alone, *words, cwd=ROOT)
    stored = MEMORY.replace("memory:", "./data")
    assert run(python, "-c", stored, cwd=tmp_path) == "{'hello': 'world'}\n"
    assert (tmp_path / "data/kvorum.json").exists()


def test_an_editable_install_imports_from_the_checkout(client_alone: Path, tmp_path: Path) -> None:
    pip_install(client_alone, "--editable", f"{ROOT}[node]", cwd=tmp_path)
    where = (
        "import kvorum, kvorum_node, kvorumpb.v1.kv_pb2 as p; print(kvorum.__file__, p.__file__)"
    )
    for path in run(client_alone / "bin/python", "-c", where, cwd=tmp_path).split():
        assert Path(path).is_relative_to(ROOT)
