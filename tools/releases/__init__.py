"""Records what kvorum promises, in the folder releases/, and makes a release.

history.py      the releases, their commits and their sources
promises.py     reads the lists, and finds the upgrade step of a break
surface.py      compares the product with its list; python_names.py and interfaces.py describe it
defaults.py     describes default values for these two
behavior.py     observed_commands.py and observed_integrations.py describe the running product
stored_data.py  lets a release run sample_program.py, and packs the data
release.py      `make release`
"""
