"""Records what each release has promised, in the folder releases/, and makes a release.

history.py      the releases, their commits and their sources
surface.py      compares the product with the lists; python_names.py and interfaces.py describe it
stored_data.py  lets a release run sample_program.py, and packs the data
release.py      `make release`
"""
