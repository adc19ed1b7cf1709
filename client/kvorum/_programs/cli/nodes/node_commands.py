"""The commands of the node package. The rest of the command line gets them from this module.

Rule: this module imports no other commands, because `kvorum node` imports it at each start.
"""

from kvorum_node.commands.init import init
from kvorum_node.commands.node import node
from kvorum_node.commands.recover import recover
from kvorum_node.commands.set_address import set_address
from kvorum_node.commands.snapshot import export_directory, restore, verify

__all__ = ["export_directory", "init", "node", "recover", "restore", "set_address", "verify"]
