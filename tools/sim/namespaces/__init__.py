"""The parts of the simulator that only runs with namespaces need.

operators.py    create, change and drop namespaces, and add and remove nodes
checkers.py     the rules of the namespace map, and of the life of a replica
capacity.py     disks of different sizes, which no move may fill
eviction.py     namespaces that evict, and the size that they must reach
liveness.py     the placement that a healed cluster must reach
guards.py       the guards of namespaces, and their replacements for mutants.py
"""
