"""Creates the project of examples/django, and uses it as its README describes."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx

from tests.support.eventually import DEADLINE_SECONDS
from tests.support.pages import ROOT, commands_of
from tests.support.polling import wait_for
from tests.support.web.web_servers import new_browser, running

GUIDE = (ROOT / "docs/django.md").read_text()
EXAMPLE = ROOT / "examples/django"
README = "examples/django/README.md"
IMPORTS = "from tests.integrations.django_example_tasks import *\n"


@dataclass(frozen=True)
class Project:
    root: Path
    interpreter: Path

    @property
    def environment(self) -> dict[str, str]:
        inherited = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("KVORUM_", "DJANGO_"))
        }
        return {**inherited, "PYTHONPATH": str(ROOT)}  # for the example tasks; kvorum is not there

    def python(self, *arguments: str) -> str:
        ran = subprocess.run(
            [self.interpreter, *arguments],
            cwd=self.root,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=DEADLINE_SECONDS,
            check=False,
        )
        assert ran.returncode == 0, ran.stderr
        return ran.stdout

    def shell(self, code: str) -> Any:
        """Run code with the example tasks, and return the value of its last line."""
        *lines, last = code.splitlines()
        program = "\n".join([IMPORTS, "import json", *lines, f"print(json.dumps({last}))"])
        return json.loads(self.python("manage.py", "shell", "-v0", "-c", program).splitlines()[-1])

    def add_settings(self, code: str) -> None:
        with (self.root / "mysite/settings.py").open("a") as file:
            file.write(f"{code}\n")

    @contextmanager
    def worker(self, arguments: str) -> Iterator[subprocess.Popen[bytes]]:
        with (self.root / "worker.log").open("wb") as output:
            process = subprocess.Popen(
                [self.interpreter, "manage.py", "kvorum_worker", *arguments.split()],
                cwd=self.root,
                env=self.environment,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            print(self.log)  # pytest shows it if the test fails

    @property
    def log(self) -> str:
        return (self.root / "worker.log").read_text()


def files_of_the_project() -> Iterator[tuple[str, str]]:
    """The files of the example, and the blocks of the guide that are no excerpts of them."""
    files = {f"mysite/{path.name}": path.read_text() for path in EXAMPLE.glob("mysite/*.py")}
    yield from files.items()
    blocks = re.findall(r'^```python title="(.*?)"\n(.*?)^```', GUIDE, re.M | re.S)
    assert len(blocks) == GUIDE.count("```python")
    for name, block in blocks:
        if name in files:
            assert set(block.splitlines()) <= set(files[name].splitlines()), name
        else:
            yield name, block


def new_project(root: Path, interpreter: Path = Path(sys.executable)) -> Project:
    """Follow the README and the guide, with their advice for the installed version of Django."""
    root.mkdir(exist_ok=True)
    project = Project(root, interpreter)
    project.python("-m", "django", "startproject", "mysite", ".")
    [version] = re.findall(r"using Django (\d+)", (root / "mysite/settings.py").read_text())
    for name, text in files_of_the_project():
        code = text
        if int(version) < 6:
            code = re.sub(r".*  # before Django 6: ", "", code)
        else:
            code = re.sub(r".*  # only before Django 6", "", code)
        with (root / name).open("a" if name.endswith("settings.py") else "w") as file:
            file.write(code)
    return project


def arguments_of(command: str) -> str:
    [arguments] = re.findall(rf"^    {command} (.*)$", (ROOT / README).read_text(), re.M)
    return arguments


async def order(browser: httpx.AsyncClient, site: str, cups: int) -> dict[str, Any]:
    """Return the ID of the task, and what the site says when the task is finished."""
    ordered = (await browser.post(f"{site}/order/{cups}")).json()
    async with asyncio.timeout(DEADLINE_SECONDS):
        while True:
            invoice = (await browser.get(f"{site}/invoice")).json()
            if invoice["status"] not in ("READY", "RUNNING"):
                return {**ordered, **invoice}
            await asyncio.sleep(0.05)


async def follow_the_manual(project: Project) -> None:
    """Run the checks, the tests, gunicorn, a worker and the commands of the README."""

    def command_line(command: str) -> str:
        return project.python("-m", "kvorum", *command.split(), "--target", "./data")

    async def customer(site: str) -> int:
        async with new_browser() as browser:
            for visits in range(1, 6):
                assert (await browser.get(site)).json() == {"visits": visits, "price": 4}
            return (await order(browser, site, 3))["number"]

    assert "no issues" in project.python("manage.py", "check")
    project.python("manage.py", "test")
    assert not (project.root / "data").exists()
    program = project.interpreter.with_name("gunicorn")
    gunicorn = f"{program} {arguments_of('gunicorn')} --bind fd://{{fd}} --chdir {project.root}"
    with (
        running(gunicorn, str(project.root / "data"), project.root / "server.log") as site,
        project.worker(arguments_of("python manage.py kvorum_worker")) as worker,
    ):
        numbers = await asyncio.gather(*(customer(site) for _ in range(6)))
        assert sorted(numbers) == [1, 2, 3, 4, 5, 6]
        assert (project.root / "invoice-6.txt").read_text() == "3 cups of tea"
        async with new_browser() as browser:
            failed = await order(browser, site, 0)
            assert failed["status"] == "FAILED"
            job = failed["id"].removeprefix("default:")
            sale, queues, schedules, dead, retry = commands_of(README)
            command_line(sale)
            async with asyncio.timeout(DEADLINE_SECONDS):
                while (await browser.get(site)).json()["price"] != 2:  # noqa: ASYNC110 - no event
                    await asyncio.sleep(0.05)
        assert re.search(r"tasks\.mails\W+0\W+6\W", command_line(queues))
        assert "0 6 * * *" in command_line(f"{schedules} --json")
        assert "the order is empty" in command_line(f"{dead} --json")
        command_line(re.sub(r"\w{16}$", job, retry))
        wait_for(lambda: project.log.count("FAILED     mysite.tasks.write_invoice") == 2)
        worker.terminate()
        assert worker.wait(DEADLINE_SECONDS) == 0
    assert project.log.count("Traceback") == 2

    project.add_settings(
        'DEBUG, schedule = False, TASKS["default"]["OPTIONS"]["schedules"]["daily-report"]\n'
        "schedule.update(cron=None, every=1)"
    )
    with project.worker("") as worker:  # The database has no tables yet.
        wait_for(lambda: "FAILED     mysite.tasks.report" in project.log)
        wait_for(lambda: ", in report\n" in project.log)  # The traceback can come later.
        project.python("manage.py", "migrate")
        wait_for(lambda: "SUCCESSFUL mysite.tasks.report" in project.log)
        worker.terminate()
        assert worker.wait(DEADLINE_SECONDS) == 0
