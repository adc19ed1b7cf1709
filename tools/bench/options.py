"""The options that several scenarios have."""

from pathlib import Path
from typing import Annotated

from typer import Option

Seconds = Annotated[float, Option(help="Of each measurement.", min=0.01)]
Rounds = Annotated[int, Option(help="How often each store is measured.", min=1)]
Size = Annotated[int, Option(help="Of a value, in bytes.", min=0)]
Records = Annotated[int, Option(help="How many are stored.", min=1)]
Cpu = Annotated[float, Option(help="The limit of a node, in cores.", min=0.01)]
Etcd = Annotated[Path | None, Option(help="Its server program.", exists=True, resolve_path=True)]
Go = Annotated[Path | None, Option(help="The result of build.py.", exists=True, resolve_path=True)]
