# The architecture is for contributors, so the search of the manual leaves it out.
search:
  exclude: true
