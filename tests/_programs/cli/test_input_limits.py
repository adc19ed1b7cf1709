"""Each command stops reading at a limit, and names it. The input of these tests never ends."""

import resource
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from kvorum import limits

pytestmark = pytest.mark.slow

IMPORT, MEMORY = "import - --dry-run", "--target memory:"
REMOTE = "get k --target kvorum://127.0.0.1:1"


def limit_memory() -> None:
    resource.setrlimit(resource.RLIMIT_AS, (2_048_000_000,) * 2)


@pytest.mark.parametrize(
    ("command", "beginning", "repeated", "limit"),
    [
        (IMPORT, "key,value\nk,", "a", "MAX_INPUT_BYTES"),
        (IMPORT, "key,value\n" + "a,1\n" * 30, '"' + "a" * 1000 + '\n",', "MAX_INPUT_BYTES"),
        (IMPORT, "key" + "," * limits.MAX_IMPORT_FIELDS + "\n", "a\n", "MAX_IMPORT_FIELDS"),
        (IMPORT, '{"key": "k", "value": "', "a", "MAX_IMPORT_JSON_CHARACTERS"),
        (IMPORT, "A=", "a", "MAX_SETTINGS_FILE_BYTES"),
        (f"put k - {MEMORY}", "", "a", "MAX_INPUT_BYTES"),
        (f"shell {MEMORY}", "put k ", "a", "MAX_INPUT_BYTES"),
        (f"shell {MEMORY}", f"put k '{'a' * 300_000}'\n", "\n", "MAX_SHELL_WORD_CHARACTERS"),
        (f"shell {MEMORY}", "get" + " {}" * 100_000 + "\n", "\n", "MAX_SHELL_WORDS"),
        ("apply - --target kvorum://127.0.0.1:1", "", " ", "MAX_SETTINGS_FILE_BYTES"),
        ("node --config /dev/stdin", "", "#", "MAX_SETTINGS_FILE_BYTES"),
        (f"KVORUM_TLS_CA=/dev/stdin {REMOTE}", "", "a", "MAX_SETTINGS_FILE_BYTES"),
        (f"KVORUM_TLS=1 KVORUM_TOKEN_FILE=/dev/stdin {REMOTE}", "", "a", "MAX_SETTINGS_FILE_BYTES"),
    ],
    ids=lambda text: text[:24],
)
def test_input_beyond_a_limit_is_refused(
    command: str, beginning: str, repeated: str, limit: str, tmp_path: Path
) -> None:
    variables = [word for word in command.split() if "=" in word]
    arguments = command.split()[len(variables) :]
    with (tmp_path / "errors").open("w+") as errors:
        with subprocess.Popen(
            ["env", *variables, Path(sys.executable).with_name("kvorum"), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=errors,
            bufsize=0,
            cwd=tmp_path,
            preexec_fn=limit_memory,  # noqa: PLW1509 - the function takes no lock
        ) as process:
            assert process.stdin is not None
            with suppress(BrokenPipeError):
                process.stdin.write(beginning.encode())
                while True:
                    process.stdin.write(repeated.encode() * (limits.MIB // len(repeated)))
        errors.seek(0)
        message = errors.read()
    assert process.returncode in (1, 2), message
    assert f"{getattr(limits, limit):,}" in message
    assert "Traceback" not in message
