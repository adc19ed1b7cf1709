"""Records what each release has promised, in the folder releases/, and makes a release.

history.py      the releases, their commits and their sources
"""
