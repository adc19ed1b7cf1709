"""The calling side of a session: one gRPC stream that carries many calls to one node.

    outbox.py    turns calls into messages, and responses into replies
    batching.py  decides when a message is due
    framing.py   joins the serialized calls to a message
    stream.py    writes the messages to gRPC, and reads the responses

Only stream.py does I/O. A follower forwards calls on a session too, so the node imports this
package, and this package imports nothing else of `_transport`.
"""
