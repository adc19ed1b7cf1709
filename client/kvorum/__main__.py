"""`python -m kvorum` runs the command line, if the script `kvorum` is not on the PATH."""

from kvorum._programs.cli import main

main()
