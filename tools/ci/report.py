"""Prints the results of the jobs of .ci/run. It needs only the standard library.

    report.py job DIRECTORY JOB        completes the JUnit report of a job, and prints its failures
    report.py table DIRECTORY JOB...   prints all results; the status is 1 if a job has failed

A job leaves these files in the directory:

    JOB.status   its exit status and its seconds
    JOB.xml      the JUnit report of pytest
    JOB.failed   the tests that have failed, if they were repeated
    JOB.cache/   the cache of pytest, with the tests that have failed last
"""

import json
import shlex
import sys
import xml.etree.ElementTree as ET
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Final

LONGEST_FILES: Final = 10


@dataclass(frozen=True)
class Job:
    """The files of a job that has ended."""

    directory: Path
    name: str

    def path(self, suffix: str) -> Path:
        return self.directory / f"{self.name}.{suffix}"

    @property
    def has_passed(self) -> bool:
        return self.path("status").read_text().split()[0] == "0"

    @property
    def seconds(self) -> int:
        return int(self.path("status").read_text().split()[1])

    def report(self) -> ET.Element:
        """The JUnit report. It is empty if the job has ended before pytest has written one."""
        try:
            return ET.parse(self.path("xml")).getroot()
        except OSError, ET.ParseError:
            return ET.Element("testsuites")

    def failed_tests(self) -> dict[str, str]:
        """For the ID of each failed test: flaky if its repetition has passed, or else broken."""
        last = _tests_in(self.path("cache/v/cache/lastfailed"))
        if not self.path("failed").exists():
            return dict.fromkeys(last, "failed")
        return {one: "broken" if one in last else "flaky" for one in _tests_in(self.path("failed"))}


def complete_report(job: Job) -> None:
    """Add the job as a test of its own, unless the tests of its report already show its result."""
    report = job.report()
    has_failures = any(_outcome(case) == "failed" for case in report.iter("testcase"))
    if len(report) and has_failures != job.has_passed:
        return
    failures = str(int(not job.has_passed))
    suite = ET.SubElement(report, "testsuite", name=job.name, tests="1", failures=failures)
    case = ET.SubElement(suite, "testcase", classname="job", name=job.name, time=str(job.seconds))
    if not job.has_passed:
        ET.SubElement(case, "failure", message=f"repeat it with .ci/run {job.name}")
    ET.ElementTree(report).write(job.path("xml"), encoding="utf-8")


def print_failures(job: Job) -> None:
    if job.has_passed:
        return
    print(f"\nThe job {job.name} has FAILED. Repeat it with: .ci/run {job.name}")
    for test, label in job.failed_tests().items():
        print(f"  {label}: .venv/bin/python -m pytest {shlex.quote(test)}")


def print_table(jobs: list[Job]) -> None:
    files: Counter[tuple[str, str]] = Counter()
    rows = [f"{'job':18} {'result':6} {'time':>6} {'passed':>7} {'failed':>7} {'skipped':>7}"]
    for job in jobs:
        cases = list(job.report().iter("testcase"))
        for case in cases:
            files[job.name, case.get("classname", "")] += round(float(case.get("time", 0)) * 1000)
        counts = Counter(map(_outcome, cases))
        rows.append(
            f"{job.name:18} {'ok' if job.has_passed else 'FAILED':6}"
            f" {job.seconds // 60:3}:{job.seconds % 60:02}"
            f" {counts['passed']:7} {counts['failed']:7} {counts['skipped']:7}"
        )
    print("\nThe longest files of tests:")
    for (name, file), milliseconds in files.most_common(LONGEST_FILES):
        print(f"{milliseconds / 1000:6.0f} s  {file} ({name})")
    for job in jobs:
        print_failures(job)
    print("", *rows, sep="\n")


def _outcome(case: ET.Element) -> str:
    parts = {part.tag for part in case}
    if parts & {"failure", "error"}:
        return "failed"
    return "skipped" if "skipped" in parts else "passed"


def _tests_in(path: Path) -> list[str]:
    return list(json.loads(path.read_text())) if path.exists() else []


def main(command: str, directory: str, *names: str) -> int:
    jobs = [Job(Path(directory), name) for name in names]
    if command == "job":
        complete_report(jobs[0])
        print_failures(jobs[0])
        return 0
    print_table(jobs)
    return int(not all(job.has_passed for job in jobs))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
